---
- name: Renew the certificate
  block:
    - name: Request a new certificate
      ansible.builtin.command:
        argv:
          - "{{ spore_agent_prefix | default('/opt/spore') }}/current/bin/spore"
          - renew
          - --json
          - --dir={{ spore_agent_dir | default('/var/lib/spore') }}
      register: spore_renewed
      changed_when: true
      until: spore_renewed.rc == 0
      retries: 5
      delay: 2

  rescue:
    - name: Report why the renewal failed
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }}: {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('another host failed') }}"
