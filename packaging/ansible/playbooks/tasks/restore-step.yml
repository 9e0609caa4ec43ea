---
- name: Run restore_host.py
  ansible.builtin.import_tasks: command.yml
  vars:
    _label: "the step: {{ _step | replace('_', ' ') }}"
    _argv: [/usr/bin/python3, -I, "-", "{{ _step }}", "{{ _step_options | default({}) | to_json | b64encode }}"]
    _stdin: "{{ lookup('ansible.builtin.file', 'restore_host.py') }}"
    _as_root: "{{ _needs_sudo }}"
    _is_change: "{{ not _step.startswith(('read', 'check', 'finish')) }}"
