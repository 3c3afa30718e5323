# hamesh writes other sections of this file, so the role edits only one key.
- name: Read hamesh.toml
  ansible.builtin.slurp:
    src: /etc/hamesh/hamesh.toml
  register: hamesh_node_file
  no_log: true

- name: Edit and reload hamesh.toml
  # The options of a fence agent can be secrets.
  diff: false
  block:
    - name: Add the section [admin]
      ansible.builtin.lineinfile:
        path: /etc/hamesh/hamesh.toml
        line: "[admin]"
      when: hamesh_node_file.content | b64decode is not search('(?m)^ *\[admin\]')

    - name: Write admin.listen
      ansible.builtin.replace:
        path: /etc/hamesh/hamesh.toml
        # The section up to its key `listen`, or else up to its end.
        regexp: '^( *\[admin\].*(?:\n.*)*?)(?:\n *listen *=.*|(?=\n+ *\[|\n*\Z))'
        replace: '\1\nlisten = {{ hamesh_admin_listen | to_json }}'
      register: hamesh_listen_edit

    # A handler would run after the health check, and outside the rescue.
    - name: Reload hamesh # noqa: no-handler
      ansible.builtin.command: hamesh reload
      changed_when: true
      no_log: true
      throttle: 1
      when: hamesh_listen_edit is changed

  rescue:
    # With a rejected address in the file, the next start would fail. The file keeps its mode.
    - name: Restore hamesh.toml # noqa: risky-file-permissions
      ansible.builtin.copy:
        content: "{{ hamesh_node_file.content | b64decode }}"
        dest: /etc/hamesh/hamesh.toml
      no_log: true

    # The node is degraded until a reload succeeds. The next task reports the original error in any case.
    - name: Reload the restored file
      ansible.builtin.command: hamesh reload
      changed_when: true
      failed_when: false
      no_log: true
      throttle: 1

    - name: Report the rejected address
      ansible.builtin.fail:
        msg: >-
          Cannot set admin.listen:
          {{ ansible_failed_result.stderr | default(ansible_failed_result.msg) | regex_replace(hamesh_private_text, '***') }}
