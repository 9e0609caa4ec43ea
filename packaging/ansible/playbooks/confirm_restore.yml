---
- name: Read the cluster's directory
  ansible.builtin.import_playbook: prepare.yml
  vars:
    _reads_file: false

- name: Delete the files that restores have set aside
  hosts: holdfast_declared
  gather_facts: false
  become: false
  strategy: linear
  any_errors_fatal: true
  vars_files: [vars/common.yml]
  vars:
    _operation: confirmation
  tasks:
    - name: Read the hosts
      ansible.builtin.import_tasks: tasks/read-restores.yml

    - name: End the check
      ansible.builtin.meta: end_play
      when: ansible_check_mode

    - name: Rule out an undo
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: confirm
        _step_options: "{{ _restore }}"

    - name: Delete the files
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: delete
