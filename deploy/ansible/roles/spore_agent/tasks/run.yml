---
- name: Run the agent under systemd
  when: spore_agent_found.systemd and (spore_agent_found.service or not ansible_check_mode)
  block:
    - name: Start the service
      ansible.builtin.systemd_service:
        name: spore.service
        enabled: true
        state: started
        daemon_reload: true

    # If a mount fails at boot, so does the agent's start. systemd starts the units that a mount wants once it appears.
    - name: Start the service whenever the root's shared volume is mounted  # noqa: risky-shell-pipe (a case pattern)
      ansible.builtin.shell:
        cmd: |
          root={{ spore_agent_root | quote }}
          types=$(findmnt --noheadings --raw --output FSTYPE --target "$root")
          case ${types##*[[:space:]]} in  # the last of stacked mounts, such as autofs and nfs
            nfs* | virtiofs | cifs | smb* | ceph | lustre | beegfs | gpfs | fuse.*) ;;
            *) exit 0 ;;
          esac
          unit=$(systemd-escape --path --suffix=mount "$(stat --format %m "$root/")") || exit
          link=/etc/systemd/system/$unit.wants/spore.service
          [ -L "$link" ] && exit 0
          mkdir -p "${link%/*}" && ln -s ../spore.service "$link" && systemctl daemon-reload && echo linked
      register: spore_agent_mount_link
      changed_when: spore_agent_mount_link.stdout == 'linked'
      when: spore_root | default('', true) | length > 0

  rescue:
    - name: Report why the agent did not start
      ansible.builtin.include_tasks: unstarted.yml

- name: Run the agent without systemd
  ansible.builtin.import_tasks: run_without_systemd.yml
  when: not spore_agent_found.systemd

- name: Run pending handlers
  ansible.builtin.meta: flush_handlers

- name: Wait until the agent is healthy
  ansible.builtin.import_tasks: health.yml
