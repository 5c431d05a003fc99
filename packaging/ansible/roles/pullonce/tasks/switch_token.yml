# Makes a running node use its token from the pullonce_token_source directory.
- name: Write the token
  ansible.builtin.import_tasks: token.yml

# The third field of an agent token is the fingerprint of the farm's CA.
- name: Wait until the node uses the new token
  ansible.builtin.uri:
    url: "{{ pullonce_admin_url }}/v1/node"
    use_proxy: false
  register: pullonce_node
  until: pullonce_node.json.trust.ca | default('') == lookup('ansible.builtin.file', pullonce_token_source ~ '/agent.token').split('.')[2]
  retries: "{{ pullonce_ready_retries }}"
  delay: 2
