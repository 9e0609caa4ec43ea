---
- name: Read the cluster's directory
  ansible.builtin.import_playbook: prepare.yml
  vars:
    _reads_file: false

- name: Install the timer on this machine
  hosts: localhost
  gather_facts: false
  become: false
  vars_files: [vars/common.yml]
  vars:
    _unit: holdfast-renew-{{ _cluster.name }}
    # Even a short validity leaves several attempts between the due date and the expiry.
    _interval_s: "{{ [86400, _cluster.certificate_validity_days * 86400 / 12] | min | int }}"
  tasks:
    - name: Log in
      ansible.builtin.import_tasks: tasks/login.yml

    - name: Write the units
      ansible.builtin.template:
        src: renew.{{ item }}.j2
        dest: /etc/systemd/system/{{ _unit }}.{{ item }}
        mode: "0644"
      loop: [service, timer]
      become: "{{ _needs_sudo }}"

    # The service has neither this shell's SSH agent nor its inventory.
    - name: Start the timer once its service has worked
      ansible.builtin.include_tasks: tasks/command.yml
      vars:
        _label: the renewal as a service
        _argv:
          - sh
          - -ec
          - |
            systemctl daemon-reload
            systemctl start "$0.service" || { journalctl --unit "$0" --lines 30 --output cat >&2; exit 1; }
            systemctl enable "$0.timer"
            systemctl restart "$0.timer"
          - "{{ _unit }}"
        _as_root: "{{ _needs_sudo }}"
        _is_change: true
      when: not ansible_check_mode
