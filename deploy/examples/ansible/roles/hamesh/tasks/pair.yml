- name: Read the choice in force
  ansible.builtin.command: hamesh status --json
  register: hamesh_pair_status
  changed_when: false
  failed_when: hamesh_pair_status.rc not in [0, 1, 3, 4]
  check_mode: false
  no_log: true

- name: Change the choice
  vars:
    hamesh_current: "{{ hamesh_pair_status.stdout | from_json }}"
    # Empty for the gateway.
    hamesh_addresses: "{{ hamesh_pair.split('=')[1:] }}"
  when: hamesh_pair_status.rc != 3 and hamesh_current.nodes | length == 2
  block:
    - name: Set the tie-breaker
      ansible.builtin.command:
        argv: "{{ ['hamesh', 'pair', 'tie-breaker'] + hamesh_addresses }}"
      changed_when: true
      when:
        - hamesh_guarantee == 'tie_breaker' and inventory_hostname == ansible_play_batch | first
        - hamesh_current.cluster.guarantee != 'tie_breaker' or hamesh_addresses not in [[], [hamesh_current.cluster.tie_breaker]]

    - name: Enable power fencing
      ansible.builtin.command:
        argv: "{{ ['hamesh', 'pair', 'power-fencing'] + hamesh_fencing_options }}"
      register: hamesh_fencing
      changed_when: true
      # An option of the agent can be a password.
      no_log: true
      ignore_errors: true
      throttle: 1
      when: hamesh_guarantee == 'power_fencing' and hamesh_current.cluster.guarantee != 'power_fencing'

    - name: Fail if power fencing was not enabled
      ansible.builtin.fail:
        msg: "{{ hamesh_fencing.stderr | default(hamesh_fencing.msg) | regex_replace(hamesh_private_text, '***') }}"
      when: hamesh_fencing is failed
