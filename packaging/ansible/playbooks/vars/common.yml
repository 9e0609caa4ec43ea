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

_system: "{{ _cluster.system }}"
_node_packages: "{{ _system.packages + holdfast_node_packages | default([]) }}"
_server_packages: >-
  {{ [holdfast_postgresql_package] if holdfast_postgresql_package is defined
     else [] if _node_packages | select('match', 'postgresql-[0-9]+$') | list else ['postgresql'] }}
_repository: "{{ _cluster.backup.repository | default('') }}"
_node_prerequisites: >-
  {{ (['uid:%d' % _system.postgres_uid] if _system.postgres_uid
      else ['uid-of:' ~ _repository] if _repository.startswith('/') else [])
     + _server_packages + _node_packages
     + (['locales'] if _system.locales else []) + _system.locales | map('regex_replace', '^', 'locale:') | list
     + (['nftables'] if _cluster.hooks.firewall else []) + (['btrfs-progs'] if _cluster.hooks.snapshot else []) }}
_prerequisites: >-
  {{ (_node_prerequisites if 'agent' in _host.services else [])
     + (['iproute2', 'keepalived', 'nftables'] if 'vip' in _host.services else []) }}

_had_data: "{{ hostvars[groups.holdfast_declared | first]._exists }}"
_has_outdated_host: "{{ groups.holdfast_declared | map('extract', hostvars, ['_checked', 'changed']) is any }}"
_status: "{{ _wait.stdout | from_json }}"
