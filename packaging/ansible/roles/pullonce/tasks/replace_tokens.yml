- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

# Keep the new tokens in the "next" directory until all hosts have them, so that a retry uses the same tokens.
- name: Switch the hosts to the new tokens
  vars:
    pullonce_token_source: "{{ pullonce_token_dir }}/next"
  block:
    - name: Check that all hosts are reachable
      ansible.builtin.ping:

    - name: Generate the new tokens
      ansible.builtin.import_tasks: init.yml
      vars:
        pullonce_token_command: init
      when: (pullonce_token_source ~ '/server.token') is not file
      run_once: true # noqa: run-once[task]

    - name: Give the node its new token
      ansible.builtin.import_tasks: switch_token.yml

    # Nodes do not become ready until the catalog is restored, unless the old catalog was empty.
    - name: Wait until the new farm has formed
      ansible.builtin.uri:
        url: "{{ pullonce_admin_url }}/v1/node"
        use_proxy: false
      register: pullonce_node
      until: pullonce_node.json.catalog.leader | default('') != ''
      retries: "{{ pullonce_ready_retries }}"
      delay: 2

- name: Finish the recovery
  run_once: true # noqa: run-once[task]
  block:
    - name: Restore pushed images, pins and users
      ansible.builtin.command: p2pctl catalog restore --pre-rotation
      delegate_to: "{{ groups.pullonce_servers | first }}"
      register: pullonce_restored
      changed_when: pullonce_restored.rc == 0
      failed_when:
        - pullonce_restored.rc != 0
        - "'has a catalog to restore from' not in pullonce_restored.stderr" # the old catalog was empty
      when: pullonce_restore | bool

    - name: Show the users and pins for review
      ansible.builtin.debug:
        var: pullonce_restored.stdout_lines
      when: pullonce_restore | bool

    # The tokens of an unfinished rotation belong to the old farm.
    - name: Replace the old tokens on the control node
      ansible.builtin.shell: mv next/agent.token next/server.token . && rmdir next && rm -rf successor
      args:
        chdir: "{{ pullonce_token_dir }}"
      changed_when: true
      delegate_to: localhost
      become: false

- name: Wait for the restored catalog
  ansible.builtin.import_tasks: ready.yml
  when: pullonce_restore | bool
