---
- name: Check that there is an issuer
  ansible.builtin.assert:
    that: spore_issuer != ''
    fail_msg: "no host of {{ spore_hosts_file }} that SSH can reach is marked `issuer: true`; mark one"
    quiet: true

- name: Check that the bundle exists
  ansible.builtin.assert:
    that: spore_agent_bundle is file
    fail_msg: "there is no bundle at {{ spore_agent_bundle }}; run `make bundle`"
    quiet: true

- name: Check the hosts and their connectivity
  check_mode: false
  block:
    - name: Check the host
      ansible.builtin.command:
        argv: [python3, "-", host, "{{ spore_agent_preflight_facts | to_json }}"]
        stdin: "{{ lookup('file', 'preflight.py') }}"
      register: spore_agent_preflight
      changed_when: false
      failed_when: false

    - name: Report the host's problems
      ansible.builtin.assert:
        that: spore_agent_preflight.rc | default(1) == 0
        fail_msg: >-
          {{ inventory_hostname }}: {{ 'Python was not found; install Python 3.11 or later' if 'interpreter' in spore_agent_preflight.msg | default('')
          else spore_agent_preflight.stdout | default('') or spore_agent_preflight.stderr | default('')
          or spore_agent_preflight.module_stderr | default('') or spore_agent_preflight.msg }}
        quiet: true

    - name: Record the host's state
      ansible.builtin.set_fact:
        spore_agent_found: "{{ spore_agent_preflight.stdout | from_json }}"

    - name: Connect to the peers' ports
      ansible.builtin.command:
        argv: [python3, "-", peers, "{{ spore_agent_preflight_facts | to_json }}"]
        stdin: "{{ lookup('file', 'preflight.py') }}"
      register: spore_agent_preflight
      changed_when: false
      failed_when: false

  always:
    - name: Stop listening
      ansible.builtin.command:
        argv: [python3, "-", end, "{{ spore_agent_preflight_facts | to_json }}"]
        stdin: "{{ lookup('file', 'preflight.py') }}"
      changed_when: false
      failed_when: false # a missing Python has already been reported

- name: Report unreachable peers
  ansible.builtin.assert:
    that: spore_agent_preflight.rc == 0
    fail_msg: "{{ inventory_hostname }}: {{ spore_agent_preflight.stdout or spore_agent_preflight.stderr }}"
    quiet: true

- name: Look for the CA key on issuers outside this run
  ansible.builtin.stat:
    path: "{{ spore_agent_dir }}/identity/ca.key"
  delegate_to: "{{ item }}"
  loop: "{{ groups['issuers'] | difference(ansible_play_hosts) }}"
  run_once: true
  register: spore_agent_keys

# Prefer an issuer that has the CA key, then any host that has it. For a new cluster, use the first issuer.
- name: Choose the issuer that admits the others
  ansible.builtin.set_fact:
    spore_agent_issuer: "{{ (spore_agent_holders | select('in', groups['issuers']) | list + spore_agent_holders) | first | default(spore_issuer) }}"
    spore_agent_somebody_joins: >-
      {{ spore_agent_join_anew | bool or not
         (ansible_play_hosts | map('extract', hostvars, ['spore_agent_found', 'identity']) is all) }}

- name: Refuse to create a second cluster
  ansible.builtin.assert:
    that: spore_agent_holders | length > 0 or not spore_agent_found.identity
    fail_msg: >-
      {{ inventory_hostname }} belongs to a cluster, but no issuer has its CA key: put your backup of ca.key into
      {{ spore_agent_dir }}/identity on {{ spore_agent_issuer }}, or move {{ spore_agent_dir }} away on every host to create a new cluster
    quiet: true
