# A node that is excluded or unreachable can be a member. A second cluster would serve the same VIPs.
- name: Check that no cluster exists elsewhere
  ansible.builtin.assert:
    that: hamesh_members | length > 0 or groups[hamesh_group] | difference(ansible_play_batch) | length == 0
    fail_msg: No member is in this run. Include a member, or all hosts of the group to create the cluster.
    quiet: true

- name: Check that a director can issue join tokens
  ansible.builtin.assert:
    that: (hamesh_members or ansible_play_batch) | difference(hamesh_witnesses) | length > 0
    fail_msg: A witness cannot issue join tokens. Include a director that is a member.
    quiet: true

- name: Select the director that issues join tokens
  ansible.builtin.set_fact:
    hamesh_issuer: "{{ (hamesh_members or groups[hamesh_group]) | reject('in', hamesh_witnesses) | first }}"

- name: Write the first cluster.toml
  ansible.builtin.template:
    src: "{{ hamesh_cluster_template }}"
    dest: /etc/hamesh/cluster.toml
    # The arguments of scripts and the parameters of agents can be secrets.
    mode: "0600"
    validate: hamesh config check %s
  register: hamesh_first_file
  diff: false
  no_log: true
  ignore_errors: true
  when: hamesh_role == 'director'

- name: Fail if the first cluster.toml was not written
  ansible.builtin.fail:
    msg: >-
      Cannot write cluster.toml:
      {{ hamesh_first_file.stderr | default(hamesh_first_file.msg) | regex_replace(hamesh_private_text, '***') }}
  when: hamesh_first_file is failed
  any_errors_fatal: true

# no_log keeps the join tokens out of Ansible's output and the nodes' journals.
- name: Create or join the cluster
  vars:
    hamesh_options: "{{ hamesh_setup_options + (['--rack=' ~ hamesh_rack] if hamesh_rack not in ['', none] else []) }}"
  when: not ansible_check_mode
  block:
    - name: Create the cluster
      ansible.builtin.command:
        argv: "{{ ['hamesh', 'init'] + hamesh_options }}"
      changed_when: true
      no_log: true
      when: inventory_hostname == hamesh_issuer

    - name: Create a join token
      ansible.builtin.command: hamesh token --role {{ hamesh_role }} --ttl 15m
      # Ansible evaluates this also on the members, which skip the task and have selected no issuer.
      delegate_to: "{{ hamesh_issuer | default(inventory_hostname) }}"
      register: hamesh_token
      changed_when: true
      no_log: true
      when: inventory_hostname != hamesh_issuer

    - name: Join the cluster
      ansible.builtin.command:
        argv: "{{ ['hamesh', 'join', '-'] + hamesh_options }}"
        stdin: "{{ hamesh_token.stdout.split() | last }}"
      changed_when: true
      no_log: true
      throttle: 1
      when: inventory_hostname != hamesh_issuer

  rescue:
    - name: Report the error that no_log has hidden
      ansible.builtin.fail:
        msg: "{{ ansible_failed_result.stderr | default(ansible_failed_result.msg) | regex_replace(hamesh_private_text, '***') }}"
