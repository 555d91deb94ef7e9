---
# Ends a playbook with the steps that are left to the operator.
- name: Warn about the hosts file
  ansible.builtin.debug:
    msg: >-
      WARNING: {{ spore_agent_publications[0].warnings | join(' ') if spore_agent_publications else
      'No issuer has published the hosts file, so rentals keep their settings. Run site.yml again when an issuer runs. '
      ~ spore_agent_publishing.results | map(attribute='stderr', default='') | join(' ') }}
  run_once: true
  when:
    - not ansible_check_mode and spore_agent_publishing is defined
    - spore_agent_publications == [] or spore_agent_publications[0].warnings != []

- name: Ask whether the agent starts at boot
  ansible.builtin.command:
    argv: [systemctl, show, --property=UnitFileState, --value, spore.service]
  register: spore_agent_unit_state
  changed_when: false
  when: spore_agent_found.systemd

- name: Name the hosts that will not start their agent at boot
  ansible.builtin.debug:
    msg: >-
      WARNING: {{ inventory_hostname }} will not start its agent at boot, because
      {{ 'spore.service is not enabled. site.yml enables it.' if spore_agent_found.systemd else
      'it has no systemd. Run this as root in its start-up script'
      ~ (', with the variables of spore_agent_environment: ' if spore_agent_environment else ': ')
      ~ spore_agent_boot_command | map('quote') | join(' ') }}
  vars:
    spore_agent_boot_command: >-
      {{ ['env', 'SPORE_DIR=' ~ spore_agent_dir, 'SPORE_PREFIX=' ~ spore_agent_prefix] + spore_agent_spot_command + ['start'] }}
  when: not spore_agent_found.systemd or (not ansible_check_mode and spore_agent_unit_state.stdout != 'enabled')
