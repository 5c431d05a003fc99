# The control node's tokens are outdated after p2pctl token revoke, or after the servers have joined a new farm. Writing
# them to the hosts would let anyone who has the old server token back in.
- name: Check that the control node's tokens are current
  run_once: true # noqa: run-once[task]
  block:
    # ignore_unreachable is not enough, because an unreachable server still fails a task that runs once.
    - name: Find the reachable servers
      ansible.builtin.wait_for_connection:
        timeout: 10
      delegate_to: "{{ item }}"
      loop: "{{ groups.pullonce_servers }}"
      register: pullonce_connections
      failed_when: false
      check_mode: false

    # This reads the file, because the node may be stopped. It prints a hash only for a server token.
    - name: Get the hash of each server's token # noqa: risky-shell-pipe
      ansible.builtin.shell: token=$(grep -so 'pullonce-server[a-z0-9.]*' /etc/p2pd/token) && printf %s "$token" | sha256sum
      delegate_to: "{{ item }}"
      loop: "{{ pullonce_connections.results | rejectattr('msg', 'defined') | map(attribute='item') | list }}"
      register: pullonce_token_hashes
      changed_when: false
      failed_when: false
      check_mode: false

    - name: Ask the servers which tokens are revoked
      ansible.builtin.uri:
        url: "{{ pullonce_admin_url }}/v1/node"
        use_proxy: false
      delegate_to: "{{ item }}"
      loop: "{{ pullonce_token_hashes.results | selectattr('stdout') | map(attribute='item') | intersect(groups.pullonce_servers) }}"
      register: pullonce_server_nodes
      failed_when: false
      check_mode: false

    # The second field of an agent token is its ID, and the third is the fingerprint of the farm's CA.
    - name: Compare the tokens with those of the servers
      vars:
        pullonce_hash: "{{ lookup('ansible.builtin.file', pullonce_token_dir ~ '/server.token') | regex_search('pullonce-server[a-z0-9.]*') | hash('sha256') }}"
        pullonce_fields: "{{ lookup('ansible.builtin.file', pullonce_token_dir ~ '/agent.token').split('.')[:3] }}"
        pullonce_trust: "{{ pullonce_server_nodes.results | selectattr('json.trust.ca', 'defined') | map(attribute='json.trust') | list }}"
      ansible.builtin.assert:
        that:
          - pullonce_token_hashes.results | map(attribute='stdout') | select | reject('match', pullonce_hash) | list == []
          - pullonce_trust | rejectattr('ca', 'eq', pullonce_fields[2]) | list == []
          - pullonce_fields[1] not in pullonce_trust | map(attribute='revoked_tokens') | flatten
        fail_msg: >-
          A token in {{ pullonce_token_dir }} is revoked, or a server belongs to another farm. Copy the current tokens to
          that directory. If rotate.yml or tokens.yml has not finished, run it again. To move a server to this farm, run p2pctl join SEED --force on it.
        quiet: true
