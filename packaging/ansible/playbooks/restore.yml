---
# Each step ends on all hosts before the next begins, and does nothing on a host that is beyond it.
# Another run therefore continues an interrupted one. See files/restore_host.py.
- name: Prepare the cluster's directory
  ansible.builtin.import_playbook: prepare.yml

- name: Restore the cluster
  hosts: holdfast_declared
  gather_facts: false
  become: false
  strategy: linear
  any_errors_fatal: true
  vars_files: [vars/common.yml]
  vars:
    _operation: restore
    _target: >-
      {{ (['--to-time=%s' % holdfast_to_time] if holdfast_to_time is defined else [])
         + (['--to-name=%s' % holdfast_to_name] if holdfast_to_name is defined else [])
         + (['--to-lsn=%s' % holdfast_to_lsn] if holdfast_to_lsn is defined else [])
         + (['--before-xid=%s' % holdfast_before_xid] if holdfast_before_xid is defined else [])
         + (['--cluster-id=%s' % holdfast_cluster_id] if holdfast_cluster_id is defined else []) }}
  tasks:
    - name: Require a target
      ansible.builtin.assert:
        that: _target | reject('match', '--cluster-id') | list | length > 0 or holdfast_to_end | default(false) | bool
        fail_msg: >-
          no target was named: add -e "holdfast_to_time='2026-03-01 14:30:00Z'",
          or see `holdfast manual admin/restore`
        quiet: true

    - name: Read the hosts
      ansible.builtin.import_tasks: tasks/read-restores.yml

    - name: Check the restore while the cluster serves
      when: _restore.is_new
      block:
        - name: Check the installation that follows the restore
          ansible.builtin.import_tasks: tasks/installer.yml
          vars:
            _options: --check

        - name: Archive the latest WAL
          ansible.builtin.include_tasks: tasks/restore-step.yml
          vars:
            _step: archive
          when: inventory_hostname == _restore.primary

        - name: Check the target
          ansible.builtin.include_tasks: tasks/restore-step.yml
          vars:
            _step: check_target
            _step_options: "{{ _restore }}"
          when: inventory_hostname == _restore.node

        - name: Keep the plan
          ansible.builtin.set_fact:
            _restore: "{{ hostvars[_restore.node]._command.stdout | from_json }}"

        - name: Check the destinations
          ansible.builtin.import_tasks: tasks/restore-step.yml
          vars:
            _step: check_destination
            _step_options: "{{ _restore }}"

        - name: Show the plan
          ansible.builtin.debug:
            msg: "{{ _restore.summary }}"
          when: inventory_hostname == _restore.node

    - name: End the check
      ansible.builtin.meta: end_play
      when: ansible_check_mode

    - name: Record the restore
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: begin_restore
        _step_options: "{{ _restore }}"

    - name: Stop the cluster
      ansible.builtin.import_tasks: tasks/stop.yml

    - name: Start etcd
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: start_etcd

    - name: Restore the backup and replay the WAL
      ansible.builtin.include_tasks: tasks/restore-step.yml
      vars:
        _step: restore
      when: inventory_hostname == _restore.node

    - name: Permit the start of the services
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: release

- name: Start the services, and wait until the cluster is ready
  ansible.builtin.import_playbook: install.yml
  when: not ansible_check_mode
