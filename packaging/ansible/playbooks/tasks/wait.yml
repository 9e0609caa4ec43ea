---
# Ansible shows nothing while a task runs, so the wait is divided. The parts grow, to bound the recursion.
- name: Wait for holdfast status to report {{ _condition }}
  ansible.builtin.command:
    argv:
      - sh
      - "{{ playbook_dir }}/files/wait-for-status.sh"
      - "{{ _condition }}"
      - "{{ _limit_s }}"
      - "{{ _config }}"
      - "{{ _wait.stdout if _wait.rc | default(0) == 3 else 0 }}"
  vars:
    _limit_s: "{{ holdfast_timeout_s | default(600) }}"
  register: _wait
  delegate_to: localhost
  changed_when: false
  failed_when: false

- name: Show what is awaited
  ansible.builtin.debug:
    msg: "{{ _wait.stderr_lines }}"
  when: _wait.rc != 0
  failed_when: _wait.rc != 3

- name: Continue to wait
  ansible.builtin.include_tasks: wait.yml
  when: _wait.rc == 3
