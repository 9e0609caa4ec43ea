---
- name: Run holdfast apply
  ansible.builtin.import_tasks: command.yml
  vars:
    _argv: "{{ ['holdfast', 'apply', _file, '--json', _config] + _options }}"

- name: Show the result of holdfast apply
  ansible.builtin.debug:
    msg: "{{ _report | dict2items | selectattr('key', 'in', _keys) | selectattr('value') | items2dict }}"
  vars:
    _report: "{{ _command.stdout | from_json }}"
    _keys: [changes, pending_restart, restarted, warnings]
  changed_when: "[_report.changes, _report.restarted, _report.pending_restart] is any"
  register: _apply
