---
- name: Stop the proxies
  ansible.builtin.import_tasks: restore-step.yml
  vars:
    _step: stop_proxy

# Otherwise, the primary would switch over.
- name: Stop the standbys
  ansible.builtin.include_tasks: restore-step.yml
  vars:
    _step: stop_agent
  when: inventory_hostname != _restore.primary

- name: Stop the primary
  ansible.builtin.include_tasks: restore-step.yml
  vars:
    _step: stop_agent
  when: inventory_hostname == _restore.primary

- name: Stop etcd
  ansible.builtin.import_tasks: restore-step.yml
  vars:
    _step: stop_etcd

- name: Set the files aside
  ansible.builtin.import_tasks: restore-step.yml
  vars:
    _step: set_aside
