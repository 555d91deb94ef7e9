---
# Chooses the host that admits new nodes. Members need no issuer to be configured.
#
# In a `run_once` task, an absent delegate ends the play unless `ignore_errors` is set too (Ansible's
# plugins/strategy/linear.py).
- name: Look for the CA key on issuers outside this run
  ansible.builtin.stat:
    path: "{{ spore_agent_other_paths.dir }}/identity/ca.key"
  vars:
    spore_agent_other: "{{ item }}"
  delegate_to: "{{ item }}"
  loop: "{{ spore_agent_issuers_to_ask | difference(ansible_play_batch) }}"
  ignore_unreachable: true
  ignore_errors: true
  run_once: true
  register: spore_agent_keys

# Prefer an issuer that has the CA key, then any host that has it. For a new cluster, use the first issuer of this run.
- name: Choose the issuer that admits the others
  ansible.builtin.set_fact:
    spore_agent_issuer: >-
      {{ (spore_agent_holders | select('in', spore_issuers) | list + spore_agent_holders
          + spore_issuers | select('in', ansible_play_batch) | list) | first | default(spore_issuer) }}
    spore_agent_somebody_joins: "{{ spore_agent_join_anew | bool or spore_agent_newcomers | length > 0 }}"

# An issuer that does not answer may have a cluster, even if no other host belongs to it.
- name: Check that an issuer can admit the new hosts
  ansible.builtin.assert:
    that: spore_agent_holders | length > 0 or (spore_agent_silent_issuers == [] and spore_agent_issuer in ansible_play_batch)
    fail_msg: >-
      {{ (spore_agent_newcomers or ansible_play_batch) | join(', ') }} cannot join, because no issuer with the CA key
      answers. Run again with {{ (spore_agent_silent_issuers or spore_issuers) | join(' or ') }}, or leave the new hosts
      out with --limit. If no cluster exists yet, remove `issuer: true` from the absent hosts for the first run.
    quiet: true
  run_once: true
  when: spore_agent_somebody_joins

- name: Check that no cluster exists yet
  when: spore_agent_holders == [] and spore_agent_silent_issuers == []
  run_once: true
  vars:
    spore_agent_checked: "{{ ansible_play_batch + spore_agent_outside.results | selectattr('stat', 'defined') | map(attribute='item') | list }}"
    spore_agent_unchecked: "{{ spore_batches | flatten | reject('in', spore_agent_checked) | list }}"
  block:
    - name: Look for members outside this run
      ansible.builtin.stat:
        path: "{{ spore_agent_other_paths.dir }}/identity/node.pem"
      vars:
        spore_agent_other: "{{ item }}"
      delegate_to: "{{ item }}"
      loop: "{{ spore_batches | flatten | difference(ansible_play_batch + spore_agent_absent) }}"
      ignore_unreachable: true
      ignore_errors: true # a host may have been left out because it is not ready for Ansible
      register: spore_agent_outside

    - name: Refuse to create a second cluster
      ansible.builtin.assert:
        that: spore_agent_enrolled == []
        fail_msg: >-
          {{ spore_agent_enrolled | first | default('') }} belongs to a cluster, but no issuer has its CA key: put your backup of ca.key into
          {{ spore_agent_dir }}/identity on {{ spore_issuer }}, or move {{ spore_agent_dir }} away on every host to create a new cluster
        quiet: true
      vars:
        spore_agent_enrolled: >-
          {{ ansible_play_batch | difference(spore_agent_newcomers)
             + spore_agent_outside.results | selectattr('stat', 'defined') | selectattr('stat.exists') | map(attribute='item') | list }}

    # A reinstalled issuer whose members are absent looks like a first installation. Rentals alone never stop the play.
    - name: Refuse to create a cluster without most of its hosts
      ansible.builtin.fail:
        msg: >-
          {{ spore_agent_unchecked | join(', ') }} could not be checked, and may belong to a cluster already. Run again
          when they answer. If no cluster exists yet, add -e spore_agent_new_cluster=true.
      when:
        - not spore_agent_new_cluster | bool
        - spore_agent_unchecked | length > spore_agent_checked | length
        - spore_agent_unchecked | map('extract', hostvars, 'spore_ephemeral') | map('bool') is not all

    - name: Warn that absent hosts could not be checked
      ansible.builtin.debug:
        msg: >-
          Creating a new cluster without {{ spore_agent_unchecked | join(', ') }}. A host that belongs to an earlier
          cluster must rejoin with -e spore_agent_join_anew=true.
      when: spore_agent_unchecked | length > 0
