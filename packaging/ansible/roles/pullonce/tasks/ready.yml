- name: Wait until the node is ready
  ansible.builtin.uri:
    url: "{{ pullonce_admin_url }}/readyz"
    use_proxy: false
    return_content: true # the response explains why the node is not ready
  register: pullonce_ready
  until: pullonce_ready.status == 200
  retries: "{{ pullonce_ready_retries }}"
  delay: 2
  check_mode: false
