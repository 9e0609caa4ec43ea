---
# The module apt would need python3-apt, even in check mode, and takes two builds of one version to
# be equal.
- name: Run packages.sh
  ansible.builtin.import_tasks: command.yml
  vars:
    _label: packages.sh {{ _action }}
    _argv: "{{ ['sh', '-s', _action, _upload_directory] + hostvars.localhost._package_files + _prerequisites }}"
    _stdin: "{{ lookup('ansible.builtin.file', 'packages.sh') }}"
    _as_root: "{{ _needs_sudo }}"
    _is_change: "{{ _action == 'install' }}"

- name: Keep the result
  ansible.builtin.set_fact:
    _packages: "{{ _command }}"

- name: Show the packages to install
  ansible.builtin.debug:
    msg: "{{ _packages.stdout_lines }}"
  when: _action == 'check' and _packages.stdout != ''
  changed_when: ansible_check_mode
