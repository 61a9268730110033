# Values for Talos. The namespace must have the label
# `pod-security.kubernetes.io/enforce=privileged`. SELinux must stay permissive, which is the default:
# in enforcing mode, no pod may use containerd's socket.
containerd:
  configFile: /etc/cri/containerd.toml
  # Talos's kubelet evicts pods if less than 15 % of the disk is free, so stay well above that. Let it remove old images
  # before this reserve is reached, or they displace all kept layers in time. Apply this machine patch:
  #
  #   machine:
  #     kubelet:
  #       extraConfig:
  #         imageGCHighThresholdPercent: 70
  #         imageGCLowThresholdPercent: 65
  minFreeDisk: 25
  hosts:
    certsDir: /etc/cri/conf.d/hosts
