galaxy_info:
  role_name: pullonce
  namespace: pullonce
  author: The Pullonce authors
  description: Joins a host to a Pullonce farm and configures its container engines to pull through the farm.
  license: Apache-2.0
  min_ansible_version: "2.20"
dependencies: []
