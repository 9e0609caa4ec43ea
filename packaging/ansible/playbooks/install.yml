---
# The decisions are those of `holdfast init`, `install.sh` and `holdfast apply`. This playbook only
# carries files between them. Every step reads the present state, so a run can end anywhere.
- name: Prepare the cluster's directory
  ansible.builtin.import_playbook: prepare.yml

- name: Check and install the hosts
  hosts: holdfast_declared
  gather_facts: false
  become: false
  strategy: linear
  any_errors_fatal: true
  vars_files: [vars/common.yml]
  tasks:
    - name: Log in
      ansible.builtin.import_tasks: tasks/login.yml

    - name: Check the packages
      ansible.builtin.import_tasks: tasks/packages.yml
      vars:
        _action: check

    - name: Check the host
      ansible.builtin.import_tasks: tasks/installer.yml
      vars:
        _options: --check

    - name: Keep the results of the checks
      ansible.builtin.set_fact:
        _due_packages: "{{ _packages.stdout_lines }}"
        _checked: "{{ _installer.stdout | from_json }}"

    # A host that was not checked may hold the only copy of the data.
    - name: Require every host
      ansible.builtin.assert:
        that: ansible_play_hosts | length == _cluster.hosts | length
        fail_msg: "not every host of the file was checked, so none is changed: correct the error above"
        quiet: true

    - name: Find out whether the cluster exists
      ansible.builtin.set_fact:
        _exists: "{{ ansible_play_hosts | map('extract', hostvars, ['_checked', 'has_data']) is any }}"

    - name: Change the host
      when: not ansible_check_mode
      block:
        - name: Copy the package files
          ansible.builtin.copy:
            src: "{{ _package_directory }}/{{ item }}"
            dest: "{{ _upload_directory }}/"
            mode: "0644"
            directory_mode: "0755"
          loop: "{{ _due_packages | select('search', '[.]deb$') | list }}"
          become: "{{ _needs_sudo }}"
          diff: false

        - name: Install the packages
          ansible.builtin.import_tasks: tasks/packages.yml
          vars:
            _action: install
          when: _due_packages | length > 0

        - name: Configure memory overcommit on a new node
          ansible.builtin.command:
            cmd: sh -s
            stdin: "{{ lookup('ansible.builtin.file', 'limit-overcommit.sh') }}"
          register: _overcommit
          become: "{{ _needs_sudo }}"
          changed_when: _overcommit.stdout != ''
          when:
            - _host.kind == 'node' and not _checked.has_data
            - holdfast_limit_overcommit | default(true) | bool

        - name: Install the files and start the services
          ansible.builtin.import_tasks: tasks/installer.yml
          vars:
            _options: "{{ '--bootstrap' if inventory_hostname == _cluster.bootstrap_node and not _exists else '' }}"

        - name: Keep the services that need a restart
          ansible.builtin.set_fact:
            _pending: "{{ (_installer.stdout | from_json).pending_restart }}"

- name: Wait for the cluster
  hosts: localhost
  gather_facts: false
  become: false
  vars_files: [vars/common.yml]
  tasks:
    # Whether a failure ends the whole playbook depends on the version of Ansible.
    - name: Require every host
      ansible.builtin.assert:
        that: hostvars[item]['_exists' if ansible_check_mode else '_pending'] is defined
        fail_msg: "{{ item }} is not finished: correct the error above, and run the playbook again"
        quiet: true
      loop: "{{ groups.holdfast_declared }}"

    - name: Refuse to replace a lost cluster with an empty one
      ansible.builtin.assert:
        that: _had_data or _cluster.bootstrap_node is not none
        fail_msg: >-
          the cluster was created earlier, but no node has its data:
          restore it as in `holdfast manual admin/restore`, and run the playbook again
        quiet: true

    - name: Prepare the restarts
      when: not ansible_check_mode
      block:
        - name: Record the cluster of an interrupted run
          ansible.builtin.import_tasks: tasks/created.yml
          when: _had_data

        - name: Wait for a primary
          ansible.builtin.import_tasks: tasks/wait.yml
          vars:
            _condition: primary

        - name: Record the new cluster
          ansible.builtin.import_tasks: tasks/created.yml
          when: not _had_data

        # The restarts wait for every component, which may take the removal of a lost member.
        - name: Apply the file to a cluster that is not ready
          ansible.builtin.import_tasks: tasks/apply.yml
          vars:
            _options: []
          when:
            - not _status.ready
            - groups.holdfast_declared | map('extract', hostvars, '_pending') is any

        - name: Put the primary last
          ansible.builtin.set_fact:
            _restart_order: >-
              {{ groups.holdfast_declared | reject('eq', _status.primary) | list
                 + groups.holdfast_declared | select('eq', _status.primary) | list }}

- name: Restart the services of one host
  hosts: "{{ hostvars.localhost._restart_order | default('holdfast_declared') }}"
  gather_facts: false
  become: false
  serial: 1
  vars_files: [vars/common.yml]
  tasks:
    - name: Restart the outdated services
      ansible.builtin.include_tasks: tasks/restart.yml
      when: not ansible_check_mode and _pending | length > 0

- name: Configure the cluster
  hosts: localhost
  gather_facts: false
  become: false
  vars_files: [vars/common.yml]
  tasks:
    # A dry run is refused while the agent of a new member does not run.
    - name: Apply the file
      ansible.builtin.import_tasks: tasks/apply.yml
      vars:
        _options: "{{ ['--restart'] + ['--dry-run'] * ansible_check_mode }}"
      when: not ansible_check_mode or (_had_data and not _has_outdated_host)

    - name: Name what the check has omitted
      ansible.builtin.debug:
        msg: members, parameters, roles and databases are compared only once the hosts are up to date
      when: _apply is skipped

    - name: End the check
      ansible.builtin.meta: end_play
      when: ansible_check_mode

    - name: Wait until the cluster is ready
      ansible.builtin.import_tasks: tasks/wait.yml
      vars:
        _condition: ready

    - name: Provide a verified backup
      ansible.builtin.import_tasks: tasks/backup.yml
      when: _cluster.backup | length > 0

    - name: Show how to connect
      ansible.builtin.debug:
        msg:
          connection_strings: "{{ _status.connection_strings }}"
          console: "{{ _status.consoles }}"
          console_token_file: "{{ _directory }}/operator/api-token"
          commands: export HOLDFAST_CONFIG={{ _cluster.operator_config | quote }}
          renewal_timer: ansible-playbook holdfast.cluster.schedule_renewal -e holdfast_file={{ _file | quote }}
          tolerates: "{{ _status.tolerates }}"

    - name: Keep the result for the hosts
      ansible.builtin.set_fact:
        _is_ready: true

# An interrupted restore can also be completed by this playbook.
- name: Complete any restore
  hosts: holdfast_declared
  gather_facts: false
  become: false
  vars_files: [vars/common.yml]
  tasks:
    - name: End the play unless the cluster has become ready
      ansible.builtin.meta: end_play
      when: ansible_check_mode or hostvars.localhost._is_ready is not defined

    - name: Record the end of the restore
      ansible.builtin.import_tasks: tasks/restore-step.yml
      vars:
        _step: finish

    - name: Show the result of the restore
      ansible.builtin.debug:
        msg: "{{ _command.stdout | from_json }}"
      when: _command.stdout | from_json | length > 0
      changed_when: true
