---
# Installs a release next to the existing ones. It does not touch a running agent; `switch.yml` does that.
- name: Read the bundle's release name
  ansible.builtin.set_fact:
    spore_agent_release: >-
      {{ lookup('pipe', [ansible_playbook_python, role_path ~ '/files/install.py', spore_agent_bundle | realpath] | map('quote') | join(' ')) }}

- name: Create the releases directory
  ansible.builtin.file:
    path: "{{ spore_agent_prefix }}/releases"
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Install the release
  when: spore_agent_release not in spore_agent_found.releases and not ansible_check_mode
  block:
    - name: Upload the bundle
      ansible.builtin.copy:
        src: "{{ spore_agent_bundle | realpath }}"
        dest: "{{ spore_agent_prefix }}/bundle.tar.gz"
        owner: root
        group: root
        mode: "0644"

    - name: Unpack the bundle and check that it runs
      ansible.builtin.command:
        argv:
          - python3
          - "-"
          - "{{ spore_agent_prefix }}/bundle.tar.gz"
          - "{{ spore_agent_prefix }}/releases/{{ spore_agent_release }}"
        stdin: "{{ lookup('file', 'install.py') }}"
      changed_when: true

  rescue:
    - name: Report why the installation failed
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }}: {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('another host failed') }}"

- name: Activate the release on a first installation
  ansible.builtin.file:
    src: releases/{{ spore_agent_release }}
    dest: "{{ spore_agent_prefix }}/current"
    state: link
    force: "{{ ansible_check_mode }}"
  when: spore_agent_found.in_use == []

- name: Install the command
  ansible.builtin.template:
    src: spore.sh.j2
    dest: /usr/local/bin/spore
    owner: root
    group: root
    mode: "0755"
