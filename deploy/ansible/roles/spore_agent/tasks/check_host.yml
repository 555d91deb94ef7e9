---
- name: Check that there is an issuer
  ansible.builtin.assert:
    that: spore_issuer != ''
    fail_msg: "no host of {{ spore_hosts_file }} that SSH can reach is marked `issuer: true`; mark one"
    quiet: true

- name: Check that the bundle exists
  ansible.builtin.assert:
    that: spore_agent_bundle is file
    fail_msg: "there is no bundle at {{ spore_agent_bundle }}; run `make bundle`, or set spore_agent_bundle"
    quiet: true

- name: Check the release in use
  ansible.builtin.import_tasks: check_release.yml
  vars:
    spore_agent_checked_release: current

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
          {{ inventory_hostname }}: {{ spore_agent_preflight.stdout | default('') or spore_agent_preflight.stderr | default('')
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
      failed_when: false # the listener also exits by itself

- name: Report unreachable peers
  ansible.builtin.assert:
    that: spore_agent_preflight.rc == 0
    fail_msg: "{{ inventory_hostname }}: {{ spore_agent_preflight.stdout or spore_agent_preflight.stderr }}"
    quiet: true
