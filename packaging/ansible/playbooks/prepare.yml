---
# The first play of every playbook. It runs `holdfast init`, and makes the hosts the inventory.
- name: Prepare the cluster's directory
  hosts: "{{ undef(hint='every host must be checked: omit --limit') if ansible_limit is defined else 'localhost' }}"
  gather_facts: false
  become: false
  vars_files: [vars/common.yml]
  tasks:
    - name: Require the cluster file
      ansible.builtin.assert:
        that: holdfast_file is defined
        fail_msg: "no cluster file was named: add -e holdfast_file=FILE"
        quiet: true

    - name: List the package files
      ansible.builtin.import_tasks: tasks/command.yml
      vars:
        _argv: [sh, "{{ playbook_dir }}/files/list-packages.sh", "{{ _package_directory }}"]
      when: _reads_file | default(true)

    - name: Keep the list
      ansible.builtin.set_fact:
        _package_files: "{{ _command.stdout_lines | default([]) }}"

    - name: Run holdfast init
      ansible.builtin.import_tasks: tasks/command.yml
      vars:
        _argv: >-
          {{ ['holdfast', 'init', _directory, '--json'] + ['--file', _file] * (_reads_file | default(true))
             + ['--dry-run'] * ansible_check_mode }}

    - name: Keep the result
      ansible.builtin.set_fact:
        _init: "{{ _command }}"

    - name: Show the result of holdfast init
      ansible.builtin.debug:
        msg: "{{ _cluster.changes + _cluster.warnings }}"
      when: (_cluster.changes + _cluster.warnings) | length > 0
      changed_when: _cluster.changed

    - name: Refuse a cluster that needs manual steps
      ansible.builtin.assert:
        that: not _cluster.is_adopted and not _cluster.standby_of
        fail_msg: >-
          the playbook installs neither adopted clusters nor standby regions:
          see `holdfast manual admin/adoption` or `holdfast manual admin/regions`
        quiet: true
      when: _reads_file | default(true)

    - name: Refuse the names that Ansible reserves
      ansible.builtin.assert:
        that: _cluster.hosts | selectattr('name', 'in', ['all', 'localhost', 'ungrouped']) | list == []
        fail_msg: "no host can be named all, localhost or ungrouped: rename it in the file"
        quiet: true

    - name: Add the hosts to the inventory
      ansible.builtin.add_host:
        name: "{{ item.name }}"
        groups: holdfast_declared
        ansible_host: "{{ hostvars[item.name].ansible_host | default(item.address) }}"
        ansible_python_interpreter: /usr/bin/python3
        _host: "{{ item }}"
      loop: "{{ _cluster.hosts }}"
      loop_control:
        label: "{{ item.name }}"
      changed_when: false
