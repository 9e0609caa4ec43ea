---
- name: Log in
  ansible.builtin.import_tasks: login.yml

- name: Read the host
  ansible.builtin.import_tasks: restore-step.yml
  vars:
    _step: read

- name: Keep the result
  ansible.builtin.set_fact:
    _found: "{{ _command.stdout | from_json }}"

# A host that was not read could keep running the cluster.
- name: Require every host
  ansible.builtin.assert:
    that: ansible_play_hosts | length == _cluster.hosts | length
    fail_msg: "not every host of the file was checked, so none is changed: correct the error above"
    quiet: true

- name: Find the primary
  ansible.builtin.command:
    argv: [holdfast, status, --json, "{{ _config }}"]
  register: _present
  delegate_to: localhost
  run_once: true  # noqa: run-once[task]
  check_mode: false
  changed_when: false
  failed_when: false

- name: Decide on the restore
  ansible.builtin.import_tasks: restore-step.yml
  vars:
    _step: check_{{ _operation }}
    _step_options:
      hosts: "{{ dict(ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, '_found'))) }}"
      name: "{{ inventory_hostname }}"
      status: "{{ (_present.stdout or '{}') | from_json | dict2items
                  | selectattr('key', 'in', ['nodes', 'primary', 'primary_lost', 'region']) | items2dict }}"
      target: "{{ _target | default([]) }}"

- name: Keep the decision
  ansible.builtin.set_fact:
    _restore: "{{ _command.stdout | from_json }}"
