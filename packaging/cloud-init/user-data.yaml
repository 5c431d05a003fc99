#cloud-config
# Makes a Debian or Ubuntu host with Docker an agent. Replace the URL, the servers and AGENT_TOKEN; see docs/ansible.md.
runcmd:
  - set -e
  - curl -fsSL --retry 5 -o /var/cache/pullonce.deb https://files.example.com/pullonce.deb
  - apt-get install -y -o DPkg::Lock::Timeout=300 /var/cache/pullonce.deb
  - echo AGENT_TOKEN >/etc/p2pd/token
  - |
    echo 'join: [10.0.0.11, 10.0.0.12, 10.0.0.13]' >>/etc/p2pd/p2pd.yaml
    echo 'gossip: {forget_after: 15m}' >>/etc/p2pd/p2pd.yaml
  - systemctl enable --now p2pd
  - p2pctl setup docker
