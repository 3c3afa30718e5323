- name: Reload hamesh
  ansible.builtin.command: hamesh reload
  changed_when: true
  throttle: 1
  # A new member has started with the current file.
  when: hamesh_identity.stat.exists
