# Role defaults are not in hostvars, so a host without hamesh_role is a director.
hamesh_witnesses: >-
  {{ groups[hamesh_group] | map('extract', hostvars) | selectattr('hamesh_role', 'defined')
     | selectattr('hamesh_role', 'eq', 'witness') | map(attribute='inventory_hostname') | list }}
hamesh_directors: "{{ groups[hamesh_group] | reject('in', hamesh_witnesses) | list }}"
hamesh_has_two_hosts: "{{ groups[hamesh_group] | length == 2 }}"

# The hosts of this run that were members when it began.
hamesh_members: >-
  {{ ansible_play_batch | map('extract', hostvars) | selectattr('hamesh_identity.stat.exists')
     | map(attribute='inventory_hostname') | list }}
hamesh_member_directors: "{{ hamesh_members | reject('in', hamesh_witnesses) | list }}"

# The rendered template, until `hamesh config apply` installs it.
hamesh_draft_path: /run/hamesh-ansible.toml

# The value of cluster.guarantee in `hamesh status --json` for the pair's choice.
hamesh_guarantee: "{{ hamesh_pair.split('=') | first | replace('-', '_') }}"
