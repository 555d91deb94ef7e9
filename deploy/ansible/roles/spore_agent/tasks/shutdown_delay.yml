---
# Writes the same file as `spore service delay`, but supports --check and --diff.
- name: Read how long logind lets a program delay a shutdown
  ansible.builtin.command:
    argv: [busctl, get-property, org.freedesktop.login1, /org/freedesktop/login1, org.freedesktop.login1.Manager, InhibitDelayMaxUSec]
  register: spore_agent_delay
  changed_when: false
  failed_when: false
  check_mode: false

- name: Raise that limit
  when: spore_agent_delay.rc == 0 and spore_agent_delay.stdout.split() | last | int < 90000000
  block:
    - name: Create the directory for logind's settings
      ansible.builtin.file:
        path: /etc/systemd/logind.conf.d
        state: directory
        mode: "0755"

    # The last name wins. Without another limit to override, the file yields to that of a later program.
    - name: Let the agent delay a shutdown by up to 90 s, in /etc/systemd/logind.conf.d
      ansible.builtin.copy:
        content: |
          # Lets spore upload new data before a shutdown.
          [Login]
          InhibitDelayMaxSec=90
        dest: >-
          /etc/systemd/logind.conf.d/{{ '00-spore.conf' if spore_agent_delay.stdout == 't 5000000' else 'zz-spore.conf' }}
        mode: "0644"
      notify: Reload logind
