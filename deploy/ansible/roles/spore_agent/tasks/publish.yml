---
# One issuer publishes the hosts file, even one outside --limit. A second publication would be a concurrent change.
# issuer.yml explains `ignore_errors`.
- name: Publish the hosts file
  when: not ansible_check_mode
  run_once: true
  block:
    - name: Publish the hosts file to all nodes, including rentals
      ansible.builtin.command:
        argv: [python3, -c, "{{ lookup('file', 'publish.py') }}", "{{ spore_agent_other_paths | combine(spore_agent_request) | to_json }}"]
        stdin: "{{ lookup('pipe', 'base64 < ' ~ spore_hosts_path | quote) }}"
      vars:
        spore_agent_other: "{{ item }}"
        spore_agent_request:
          keep_settings: "{{ spore_agent_keep_settings | default(false) }}"
          managed: "{{ ansible_play_batch | map('extract', hostvars, 'spore_node') }}"
      delegate_to: "{{ item }}"
      loop: >-
        {{ ([spore_agent_issuer | default('')] + spore_issuers | select('in', ansible_play_batch) | list + spore_agent_issuers_to_ask)
           | select('in', groups['all']) | reject('in', spore_agent_absent) | unique }}
      loop_control:
        break_when: spore_agent_publishing.rc | default(1) == 0
      register: spore_agent_publishing
      changed_when: spore_agent_publishing.rc | default(1) == 0 and (spore_agent_publishing.stdout | from_json).changed
      failed_when: false
      ignore_unreachable: true
      ignore_errors: true
