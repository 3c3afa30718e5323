- name: Copy the package
  ansible.builtin.copy:
    src: "{{ hamesh_package }}"
    dest: /var/cache/hamesh.deb
    mode: "0644"

- name: Install the package
  ansible.builtin.apt:
    deb: /var/cache/hamesh.deb

- name: Check whether the node is a member
  ansible.builtin.stat:
    path: /var/lib/hamesh/node.toml
  register: hamesh_identity

- name: Write cluster.toml
  ansible.builtin.template:
    src: "{{ hamesh_cluster_template }}"
    dest: /etc/hamesh/cluster.toml
    # The arguments of scripts and the parameters of agents can be secrets.
    mode: "0600"
    validate: hamesh config check %s
  when: hamesh_role == 'director'
  notify: Reload hamesh

- name: Start hamesh on the members
  ansible.builtin.systemd:
    name: hamesh
    enabled: true
    state: started
  when: hamesh_identity.stat.exists

- name: Add the new nodes
  ansible.builtin.import_tasks: join.yml
  when: not hamesh_identity.stat.exists
