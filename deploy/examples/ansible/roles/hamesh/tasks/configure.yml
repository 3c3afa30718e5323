- name: Render cluster.toml
  ansible.builtin.template:
    src: "{{ hamesh_cluster_template }}"
    dest: "{{ hamesh_draft_path }}"
    # The arguments of scripts and the parameters of agents can be secrets.
    mode: "0600"
  register: hamesh_draft
  changed_when: false
  check_mode: false
  diff: false

# A dry run cannot replace this comparison: it needs a quorum, and the approval of new scripts.
- name: Read the running cluster.toml
  ansible.builtin.command:
    cmd: hamesh config show
    strip_empty_ends: false
  register: hamesh_running
  changed_when: false
  check_mode: false
  no_log: true

- name: Compare the files
  ansible.builtin.set_fact:
    hamesh_is_outdated: "{{ hamesh_running.stdout | hash('sha1') != hamesh_draft.checksum }}"

- name: Apply a changed cluster.toml
  vars:
    hamesh_compared: >-
      {{ hamesh_member_directors | map('extract', hostvars) | selectattr('hamesh_is_outdated', 'defined') | list }}
  when: hamesh_compared | selectattr('hamesh_is_outdated') | list | length > 0
  block:
    - name: List the cluster's nodes
      ansible.builtin.command: hamesh status --json
      register: hamesh_membership
      changed_when: false
      failed_when: hamesh_membership.rc not in [0, 1, 4]
      check_mode: false
      no_log: true

    # The cluster can have directors that the inventory lacks. Node names can differ from inventory names, so they are counted.
    - name: Check that the run includes every director
      ansible.builtin.assert:
        that:
          - hamesh_directors | difference(ansible_play_batch) | length == 0
          - hamesh_nodes | selectattr('role', 'eq', 'director') | list | length <= hamesh_directors | length
        fail_msg: >-
          cluster.toml has changed, but this run omits a director. Include all directors, without --limit or serial.
          Remove a director that is gone with `hamesh node remove`.
        quiet: true
      vars:
        hamesh_nodes: "{{ (hamesh_membership.stdout | from_json).nodes }}"

    - name: Check that all directors have the same file
      ansible.builtin.assert:
        that: hamesh_compared | map(attribute='hamesh_draft.checksum') | unique | length == 1
        fail_msg: The template of cluster.toml differs between the directors. Remove its host variables.
        quiet: true

    - name: Validate cluster.toml
      ansible.builtin.command: hamesh config check {{ hamesh_draft_path }}
      register: hamesh_check
      changed_when: false
      check_mode: false
      no_log: true
      ignore_errors: true

    - name: Fail if cluster.toml is invalid
      ansible.builtin.fail:
        msg: |-
          {{ hamesh_check.stderr | default(hamesh_check.msg) | regex_replace(hamesh_private_text, '***') }}
          For details, run `hamesh config check {{ hamesh_draft_path }}` on this host.
      when: hamesh_check is failed

    # A diff would show the secrets.
    - name: Report the change in check mode
      ansible.builtin.debug:
        msg: cluster.toml would change
      changed_when: true
      when: ansible_check_mode

    - name: Allow the scripts and files of cluster.toml
      ansible.builtin.command: hamesh config allow {{ hamesh_draft_path }}
      register: hamesh_allow
      changed_when: hamesh_is_outdated
      no_log: true
      ignore_errors: true
      when: not ansible_check_mode

    - name: Fail if they cannot be allowed
      ansible.builtin.fail:
        msg: "{{ hamesh_allow.stderr | default(hamesh_allow.msg) | regex_replace(hamesh_private_text, '***') }}"
      when: hamesh_allow is failed

    - name: Apply cluster.toml
      ansible.builtin.command:
        argv: "{{ ['hamesh', 'config', 'apply', hamesh_draft_path, '--json'] + (['--force'] if hamesh_force | bool else []) }}"
      register: hamesh_apply
      changed_when: hamesh_apply.rc == 0 and (hamesh_apply.stdout | from_json).changed
      no_log: true
      ignore_errors: true
      when: not ansible_check_mode and inventory_hostname == hamesh_member_directors | first

    # Standard error has the diff, so this uses only the report.
    - name: Fail if cluster.toml was not applied
      ansible.builtin.fail:
        msg: "Cannot apply cluster.toml: {{ hamesh_reasons | select | map('regex_replace', hamesh_private_text, '***') | join('; ') }}"
      vars:
        hamesh_report: "{{ hamesh_apply.stdout | default('{}', true) | from_json }}"
        hamesh_reasons: >-
          {{ hamesh_report.errors + hamesh_report.warnings + hamesh_report.risks + [hamesh_report.failure]
             if hamesh_report else [hamesh_apply.msg] }}
      when: hamesh_apply is failed

- name: Remove the rendered cluster.toml
  ansible.builtin.file:
    path: "{{ hamesh_draft_path }}"
    state: absent
  changed_when: false
  check_mode: false
  diff: false
