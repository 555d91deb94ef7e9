---
# Puts a test artifact on one host and waits for copies on two others, in different failure domains if possible.
- name: List the live members
  ansible.builtin.command:
    argv: ["{{ spore_agent_prefix }}/current/bin/spore", status, --cluster, --json, "--dir={{ spore_agent_dir }}"]
  run_once: true
  register: spore_agent_members
  changed_when: false
  check_mode: false

- name: Check that a new artifact becomes durable
  run_once: true
  vars:
    spore_agent_canary_hosts: >-
      {{ (spore_agent_members.stdout | from_json).cluster_members | selectattr('state', 'in', ['alive', 'suspect'])
         | selectattr('accepting') | map(attribute='node') | select('in', spore_holder_domains)
         | difference((spore_agent_absent + [inventory_hostname]) | map('extract', hostvars, 'spore_node')) }}
    spore_agent_canary_domains: "{{ spore_agent_canary_hosts | map('extract', spore_holder_domains) | unique }}"
  block:
    - name: Put a canary
      ansible.builtin.command:
        argv:
          - "{{ spore_agent_prefix }}/current/bin/spore"
          - put
          - "-"
          - --kind={{ spore_agent_canary_kind }}
          - --name=spore-canary-{{ spore_node }} # a name that several nodes write would conflict
          - --wait={{ [2, spore_agent_canary_hosts | length] | min }}
          - --domains={{ [2, spore_agent_canary_domains | length] | min }}
          - --timeout={{ spore_agent_canary_seconds }}
          - --json
          - --dir={{ spore_agent_dir }}
        stdin: "canary of {{ inventory_hostname }}, {{ now(utc=true).isoformat() }}"
      changed_when: false
      when: spore_agent_canary_hosts | length > 0

  rescue:
    - name: Report why the canary failed
      ansible.builtin.fail:
        msg: >-
          a canary put on {{ inventory_hostname }} did not become durable:
          {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('another host failed') }}

  always:
    # The second pattern is for a per-node kind.
    - name: Delete this canary and those of earlier runs
      ansible.builtin.command:
        argv: ["{{ spore_agent_prefix }}/current/bin/spore", rm, "{{ spore_agent_canary_kind }}/{{ item }}", --yes, "--dir={{ spore_agent_dir }}"]
      loop: ["spore-canary*", "*/spore-canary-{{ spore_node }}"]
      changed_when: false
      failed_when: false # there may be none, and the next run deletes any that remain
