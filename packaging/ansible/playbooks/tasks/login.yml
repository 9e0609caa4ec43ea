---
- name: Log in
  ansible.builtin.command: id -u
  register: _user
  check_mode: false
  changed_when: false
