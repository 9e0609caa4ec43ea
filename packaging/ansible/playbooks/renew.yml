---
# This runs unattended, so it ignores edits of the cluster file, and changes nothing but certificates.
- name: Renew the certificates in the cluster's directory
  ansible.builtin.import_playbook: prepare.yml
  vars:
    _reads_file: false

# A host that is down does not keep the others from getting theirs.
- name: Install the certificates
  hosts: holdfast_declared
  gather_facts: false
  become: false
  vars_files: [vars/common.yml]
  tasks:
    - name: Log in
      ansible.builtin.import_tasks: tasks/login.yml

    - name: Install the certificates
      ansible.builtin.import_tasks: tasks/installer.yml
      vars:
        _options: --certificates
      when: not ansible_check_mode
