---
# Run _argv, and keep its result in _command. Ansible itself would show a failure as one line of JSON.
- name: Run {{ _label | default(_argv[:2] | join(' ')) }}
  ansible.builtin.command:
    argv: "{{ _argv }}"
    stdin: "{{ _stdin | default(omit) }}"
  register: _command
  become: "{{ _as_root | default(false) }}"
  check_mode: false
  changed_when: _is_change | default(false) | bool
  failed_when: false

- name: Check its exit status
  ansible.builtin.debug:
    msg: "{{ _command.stderr_lines | default([]) or [_command.msg] }}"
  when: _command.rc | default(1) != 0
  failed_when: true
