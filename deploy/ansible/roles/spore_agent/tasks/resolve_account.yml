---
# Sets `spore_agent_account`. `resolve` in files/account.py lists the fields.
- name: Resolve the account
  vars:
    spore_agent_wanted:
      user: "{{ spore_agent_user }}"
      group: "{{ spore_agent_group }}"
      groups: "{{ spore_agent_supplementary_groups }}"
      login: "{{ spore_agent_reached.stdout_lines | last }}"
      dir: "{{ spore_agent_dir }}"
      root: "{{ spore_root }}"
      opened: "{{ spore_opened_paths | dict2items | selectattr('value') | map(attribute='key') }}"
  block:
    - name: Read the host's accounts
      ansible.builtin.command:
        argv: [python3, "-", resolve, "{{ spore_agent_wanted | to_json }}"]
        stdin: "{{ lookup('file', 'account.py') }}"
      register: spore_agent_resolved
      changed_when: false
      check_mode: false

    - name: Record the account
      ansible.builtin.set_fact:
        spore_agent_account: "{{ spore_agent_resolved.stdout | from_json }}"
        spore_agent_paths: { dir: "{{ spore_agent_dir }}", prefix: "{{ spore_agent_prefix }}" }
        spore_agent_account_request: "{{ spore_agent_wanted }}"

  rescue:
    - name: Report why the accounts could not be read
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }}: {{ 'Python was not found; install python3' if 'interpreter' in ansible_failed_result.msg | default('')
          else ansible_failed_result.stderr | default(ansible_failed_result.module_stderr, true)
          | default(ansible_failed_result.msg, true) | default('another host failed') }}
