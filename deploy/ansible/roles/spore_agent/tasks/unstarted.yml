---
# Fails with the agent's last log line, which explains why the service did not start.
- name: Read the agent's last log line
  ansible.builtin.command:
    argv: [journalctl, --output=cat, --lines=1, _SYSTEMD_UNIT=spore.service]
  register: spore_agent_said
  changed_when: false

- name: Report why the agent did not start
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }}: {{ 'another host failed' if ansible_failed_result is undefined
      else spore_agent_said.stdout or ansible_failed_result.msg | default('see `journalctl -u spore` there') }}
