- name: Set up the hamesh cluster
  hosts: hamesh
  become: true
  gather_facts: false
  roles:
    - hamesh
