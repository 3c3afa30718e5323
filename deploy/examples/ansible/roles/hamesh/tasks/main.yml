- name: Check that two hosts have the pair's choice
  ansible.builtin.assert:
    that:
      - hamesh_pair | string is match('(tie-breaker(=.+)?|power-fencing|none)$')
      - hamesh_pair == 'none' or not hamesh_witnesses
    fail_msg: >-
      Two hosts do not survive a crash by themselves. For two directors, set hamesh_pair to tie-breaker,
      tie-breaker=ADDRESS or power-fencing. Otherwise add a third host, or set it to none.
    quiet: true
  when: hamesh_has_two_hosts
  any_errors_fatal: true

- name: Check that power fencing has its options
  ansible.builtin.assert:
    that: hamesh_fencing_options | length > 0
    fail_msg: Power fencing needs an agent. Set hamesh_fencing_options for each director.
    quiet: true
  when: hamesh_has_two_hosts and hamesh_pair == 'power-fencing'
  any_errors_fatal: true

# Ansible's own error would quote the template with its secrets, even with no_log.
- name: Check that the template renders
  ansible.builtin.assert:
    # Since 2.19, a Jinja error is a marker, which raises the error in other tests than type_debug.
    that: >-
      lookup('ansible.builtin.template', hamesh_cluster_template, errors='ignore') | type_debug
      not in ['NoneType', 'CapturedExceptionMarker']
    fail_msg: >-
      {{ hamesh_cluster_template }} is missing or has a Jinja error. To see the error, which can show secrets,
      add --skip-tags hamesh_template_check.
    quiet: true
  when: hamesh_role == 'director'
  any_errors_fatal: true
  tags: hamesh_template_check

- name: Check whether the node is a member
  ansible.builtin.stat:
    path: /var/lib/hamesh/node.toml
  register: hamesh_identity

# The exit code reflects the health. A stopped daemon prints no status. A status can quote the output of a script.
- name: Record the health before any change
  ansible.builtin.command: hamesh status --json
  register: hamesh_status_before
  changed_when: false
  failed_when: false
  no_log: true
  when: hamesh_identity.stat.exists

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ hamesh_package }}"
    dest: /var/cache/hamesh.deb
    mode: "0644"
  register: hamesh_package_copy

- name: Install the package
  ansible.builtin.apt:
    deb: /var/cache/hamesh.deb
  # Check mode has not copied the file.
  when: not (ansible_check_mode and hamesh_package_copy is changed)

- name: Start hamesh on the members
  ansible.builtin.systemd:
    name: hamesh
    enabled: true
    state: started
  register: hamesh_service
  when: hamesh_identity.stat.exists

# This precedes the joins, so that no new node starts with a file that the cluster refuses.
- name: Change the configuration
  ansible.builtin.import_tasks: configure.yml
  # Check mode has not started a stopped daemon.
  when:
    - inventory_hostname in hamesh_member_directors
    - not (ansible_check_mode and hamesh_service.status.ActiveState != 'active')
  any_errors_fatal: true

- name: Add the new nodes
  ansible.builtin.import_tasks: join.yml
  when: not hamesh_identity.stat.exists

- name: Set admin.listen
  ansible.builtin.import_tasks: admin.yml
  when:
    - hamesh_admin_listen not in ['', none]
    - hamesh_identity.stat.exists or not ansible_check_mode

- name: Make the pair's choice
  ansible.builtin.import_tasks: pair.yml
  when:
    - hamesh_has_two_hosts and hamesh_pair != 'none'
    - hamesh_identity.stat.exists or not ansible_check_mode

- name: Check the result
  ansible.builtin.import_tasks: health.yml
  when: not ansible_check_mode
