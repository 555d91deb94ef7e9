---
# One issuer publishes the hosts file, even one outside --limit. A second publication would be a concurrent change.
# issuer.yml explains `ignore_errors`. In check mode, the script only counts the files that the change would affect.
- name: Publish the hosts file
  run_once: true
  block:
    # `ansible_check_mode` reflects only --check, and not a play's `check_mode` keyword.
    - name: Detect check mode
      ansible.builtin.command: "true"
      delegate_to: localhost
      become: false
      register: spore_agent_check_probe
      changed_when: false

    - name: Publish the hosts file to all nodes, including rentals
      ansible.builtin.command:
        argv: [python3, -c, "{{ lookup('file', 'publish.py') }}", "{{ spore_agent_other_paths | combine(spore_agent_request) | to_json }}"]
        stdin: "{{ lookup('pipe', 'base64 < ' ~ spore_hosts_path | quote) }}"
      vars:
        spore_agent_other: "{{ item }}"
        spore_agent_request:
          keep_settings: "{{ spore_agent_keep_settings | default(false) }}"
          check_mode: "{{ spore_agent_check_probe is skipped }}"
          managed: "{{ ansible_play_batch | map('extract', hostvars, 'spore_node') }}"
      delegate_to: "{{ item }}"
      loop: >-
        {{ ([spore_agent_issuer | default('')] + spore_issuers | select('in', ansible_play_batch) | list + spore_agent_issuers_to_ask)
           | select('in', groups['all']) | reject('in', spore_agent_absent) | unique }}
      loop_control:
        break_when: spore_agent_publishing.rc | default(1) == 0
      check_mode: false
      register: spore_agent_publishing
      changed_when: spore_agent_publishing.rc | default(1) == 0 and (spore_agent_publishing.stdout | from_json).changed
      failed_when: false
      ignore_unreachable: true
      ignore_errors: true

    # warnings.yml repeats this, but a failed task may end the playbook before that.
    - name: Warn about the files that the hosts file deletes or strands
      ansible.builtin.debug:
        msg: "WARNING: {{ spore_agent_publications[0].effects | join(' ') }}"
      when: spore_agent_publications != [] and spore_agent_publications[0].effects | default([]) != []
