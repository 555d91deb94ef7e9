---
# Puts a test artifact on one host and waits for copies on two others, in different failure domains if possible.
- name: Check that a new artifact becomes durable
  run_once: true
  when: spore_agent_canary_hosts | length > 0
  vars:
    spore_agent_canary_hosts: "{{ groups['spore'] | difference(groups['excluded']) | difference([inventory_hostname]) }}"
    spore_agent_canary_domains: "{{ spore_agent_canary_hosts | map('extract', hostvars, 'spore_domain') | unique }}"
  block:
    - name: Put a canary
      ansible.builtin.command:
        argv:
          - "{{ spore_agent_prefix }}/current/bin/spore"
          - put
          - "-"
          - --kind={{ spore_agent_canary_kind }}
          - --name=spore-canary
          - --wait={{ [2, spore_agent_canary_hosts | length] | min }}
          - --domains={{ [2, spore_agent_canary_domains | length] | min }}
          - --timeout={{ spore_agent_canary_seconds }}
          - --json
          - --dir={{ spore_agent_dir }}
        stdin: "canary of {{ inventory_hostname }}, {{ now(utc=true).isoformat() }}"
      changed_when: false

  rescue:
    - name: Report why the canary failed
      ansible.builtin.fail:
        msg: >-
          a canary put on {{ inventory_hostname }} did not become durable:
          {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('another host failed') }}
