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

# The parts of an error message that can contain a secret. Tasks with such messages have no_log, and the next task reports the rest.
hamesh_private_text: >-
  (?mx)
  ^[ ]*\d*[ ]\|.*(?:\n[ ]*\d*[ ]\|.*)*                (?# lines of the file)
  | (?<=^[ ]{2}run[ ]).*                              (?# commands and agents that a host has not allowed)
  | ⟦[^⟧\n]*⟧?                                        (?# the output of a script)
  | (?<=cannot[ ]run[ ])[^\s:]+[ ].*(?=:[ ])          (?# a command line that was written as one word)
  | (?<=:[ ])[^\s:]+[ ].*(?=[ ]not[ ]found[ ]in[ ]PATH)

# The value of cluster.guarantee in `hamesh status --json` for the pair's choice.
hamesh_guarantee: "{{ hamesh_pair.split('=') | first | replace('-', '_') }}"
