- name: Check the health
  vars:
    # A new cluster or a stopped daemon has no earlier status, and must not be critical afterwards.
    hamesh_unknown: { health: critical, problems: [], nodes: [], vips: [] }
    hamesh_before: >-
      {{ hamesh_status_before.stdout | from_json if hamesh_status_before.rc | default(3) in [0, 1, 4] else hamesh_unknown }}
    hamesh_status_after: "{{ hamesh_status_settled if hamesh_status_settled.rc is defined else hamesh_status_first }}"
    hamesh_after: "{{ hamesh_status_after.stdout | from_json }}"
    hamesh_ranks: { ok: 0, degraded: 1, critical: 2 }
    hamesh_problems: "{{ hamesh_after.problems | rejectattr('severity', 'eq', 'info') | list }}"
    hamesh_summary: >-
      {% for problem in hamesh_problems -%}
      {{ problem.node ~ ': ' if problem.node else '' }}{{ 'vip.' ~ problem.vips | join(', ') ~ ': ' if problem.vips else '' -}}
      {{ problem.message | regex_replace(hamesh_private_text, '***') }};
      {% endfor %}see `hamesh status`
    hamesh_old_codes: "{{ hamesh_before.problems | rejectattr('severity', 'eq', 'info') | map(attribute='code') | list }}"
    hamesh_is_as_healthy: >-
      {{ hamesh_ranks[hamesh_after.health] < hamesh_ranks[hamesh_before.health]
         or hamesh_after.health == hamesh_before.health
            and hamesh_problems | rejectattr('code', 'in', hamesh_old_codes) | list | length == 0 }}
    # A node that has joined an existing cluster leaves the comparison to the earlier members.
    hamesh_has_joined: "{{ not hamesh_identity.stat.exists and hamesh_members | length > 0 }}"
    # survives_next_failure is also false if only the loss of a whole rack would take the VIP down.
    hamesh_exposed_vips: >-
      {{ hamesh_after.vips | selectattr('single_points_of_failure') | list
         + hamesh_after.vips | rejectattr('survives_next_failure') | rejectattr('critical_racks') | list }}
    hamesh_must_survive: "{{ hamesh_has_two_hosts and hamesh_pair != 'none' }}"
    hamesh_survives_as_chosen: >-
      {{ not hamesh_must_survive
         or hamesh_exposed_vips | length == 0
            and hamesh_problems | selectattr('code', 'in', ['tie_breaker_not_ready', 'power_fencing_not_ready']) | list | length == 0 }}
  block:
    - name: Read the status
      ansible.builtin.command: hamesh status --json
      register: hamesh_status_first
      changed_when: false
      failed_when: false
      no_log: true

    # hamesh waits instead of Ansible, which prints FAILED for each retry. The next tasks decide.
    - name: Wait for the cluster to settle
      ansible.builtin.shell: |
        hamesh status --wait={{ hamesh_health_timeout | int }}s {{ '--check' if hamesh_waits_for_ok else '' }} >/dev/null 2>&1
        hamesh status --json
      vars:
        hamesh_status_after: "{{ hamesh_status_first }}"
        hamesh_waits_for_ok: "{{ hamesh_must_survive or hamesh_before.health != 'critical' }}"
      register: hamesh_status_settled
      changed_when: false
      failed_when: false
      no_log: true
      when: not (hamesh_status_after.rc in [0, 1, 4] and (hamesh_has_joined or hamesh_is_as_healthy) and hamesh_survives_as_chosen)

    - name: Fail if the daemon does not respond
      ansible.builtin.fail:
        msg: "Cannot read the status: {{ hamesh_status_after.stderr }}"
      when: hamesh_status_after.rc not in [0, 1, 4]

    - name: Fail if the cluster is less healthy
      ansible.builtin.fail:
        msg: "The cluster is less healthy than expected: {{ hamesh_summary }}"
      when: not (hamesh_has_joined or hamesh_is_as_healthy)

    - name: Fail if the pair would not survive a crash
      ansible.builtin.fail:
        msg: "The pair would not survive a crash: {{ hamesh_summary }}"
      when: not hamesh_survives_as_chosen
