---
# Without pipelining, Ansible would write each task's arguments, and thus the secrets, to files.
ansible_pipelining: true

_file: "{{ holdfast_file | expanduser | realpath }}"
_directory: "{{ holdfast_directory | default(_file | splitext | first) | expanduser | realpath }}"
_package_directory: "{{ holdfast_package_directory | default('dist') | expanduser | realpath }}"
_upload_directory: /var/cache/holdfast-packages

_cluster: "{{ hostvars.localhost._init.stdout | from_json }}"
_config: --config={{ _directory }}/operator/holdfast.toml
_needs_sudo: "{{ _user.stdout != '0' }}"

_debian_packages: >-
  {{ ([holdfast_postgresql_package | default('postgresql')] + holdfast_node_packages | default([])
      + (['nftables'] if _cluster.hooks.firewall else []) + (['btrfs-progs'] if _cluster.hooks.snapshot else [])
      if 'agent' in _host.services else [])
     + (['iproute2', 'keepalived', 'nftables'] if 'vip' in _host.services else []) }}

_had_data: "{{ hostvars[groups.holdfast_declared | first]._exists }}"
_has_outdated_host: "{{ groups.holdfast_declared | map('extract', hostvars, ['_checked', 'changed']) is any }}"
_status: "{{ _wait.stdout | from_json }}"
