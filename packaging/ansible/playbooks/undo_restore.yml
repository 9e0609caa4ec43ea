---
- name: Prepare the cluster's directory
  ansible.builtin.import_playbook: prepare.yml

- name: Return to the files from before the last restore
  hosts: holdfast_declared
  gather_facts: false
  become: false
  strategy: linear
  any_errors_fatal: true
  vars_files: [vars/common.yml]
  vars:
    _operation: undo
  tasks:
    - name: Read the hosts
      ansible.builtin.import_tasks: tasks/read-restores.yml

    - name: End the check
      ansible.builtin.meta: end_play
      when: ansible_check_mode

    - name: Record the request
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: begin_undo
        _step_options: "{{ _restore }}"

    - name: Stop the cluster
      ansible.builtin.import_tasks: tasks/stop.yml

    - name: Move the former files back
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: move_back

    - name: Permit the start of the services
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: release

- name: Start the services, and wait until the cluster is ready
  ansible.builtin.import_playbook: install.yml
  when: not ansible_check_mode
