---
- name: List the backups
  ansible.builtin.import_tasks: command.yml
  vars:
    _argv: [holdfast, backup, list, --json, "{{ _config }}"]

- name: Keep the physical backups
  ansible.builtin.set_fact:
    _backups: "{{ (_command.stdout | from_json).backups | rejectattr('backup.kind', 'eq', 'logical') | list }}"

- name: Take the first backup
  ansible.builtin.include_tasks: command.yml
  vars:
    _argv: [holdfast, backup, create, "{{ _config }}"]
    _label: holdfast backup create
    _is_change: true
  when: _backups | length == 0

- name: Verify the backup with a test restore
  ansible.builtin.include_tasks: command.yml
  vars:
    _argv: [holdfast, backup, verify, "{{ _config }}"]
    _label: holdfast backup verify
    _is_change: true
  when: "'verified' not in _backups | map(attribute='state')"
