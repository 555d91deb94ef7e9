---
# Keeps only the current and the previous release. It compares names, because the prefix may contain a symlink.
- name: List the releases
  ansible.builtin.find:
    paths: "{{ spore_agent_prefix }}/releases"
    file_type: directory
  register: spore_agent_releases

- name: Read the current and previous symlinks
  ansible.builtin.stat:
    path: "{{ spore_agent_prefix }}/{{ item }}"
  loop: [current, previous]
  register: spore_agent_links

- name: Remove the other releases
  ansible.builtin.file:
    path: "{{ spore_agent_prefix }}/releases/{{ item }}"
    state: absent
  loop: "{{ spore_agent_releases.files | map(attribute='path') | map('basename') | difference(spore_agent_kept) }}"
  vars:
    spore_agent_kept: "{{ spore_agent_links.results | selectattr('stat.exists') | map(attribute='stat.lnk_source') | map('basename') }}"
