# Alertmanager for the alerts of rules.yml: one notification for each incident. Complete the receiver,
# or add the inner route and the inhibitions to your own configuration.
receivers:
  # Nothing is sent until this has an integration, such as email_configs or pagerduty_configs.
  - name: tenure

route:
  receiver: tenure
  routes:
    # A dead host raises the alerts of its elections and jobs a minute before its own and those of its
    # services, and that of its member a minute after. They are grouped and not inhibited, because
    # a service may also be down for another reason.
    - matchers: ['alertname =~ "Tenure.*"']
      group_by: [job]
      group_wait: 90s
      group_interval: 5m
      routes:
        # An outage waits only until all members have been scraped.
        - matchers: ['alertname =~ "Tenure(NoLeader|LeaderUnreachable|InsufficientMembers|ClusterVanished|DiskStalled)"']
          group_wait: 45s
        - matchers: ['alertname =~ "Tenure(ForeignCluster|MultipleLeaders|MultipleClusterIDs)"']
        # These can last for days, and must not keep the group of an incident open.
        - matchers: ['alertname =~ "Tenure(CertificateExpiresSoon|BackupOverdue|ChangeUnfinished|HistoryOutweighsData|DiskNotReclaimed)"']
          group_by: [job, alertname]

inhibit_rules:
  - source_matchers: ['alertname = TenureInsufficientMembers']
    target_matchers: ['alertname = TenureMembersDown']
    equal: [job]
  # A member that is cut off. If another one stops, its alert without a code still gets through.
  - source_matchers: ['alertname =~ "Tenure(NoLeader|LeaderUnreachable)"']
    target_matchers: ['alertname = TenureMembersDown', 'code = member-unreachable']
    equal: [job]
  - source_matchers: ['alertname = TenureLeaderUnreachable']
    target_matchers: ['alertname = TenureProblem', 'code = member-unhealthy']
    equal: [job]
  - source_matchers: ['alertname = TenureDiskStalled']
    target_matchers: ['alertname =~ "Tenure.*"', 'code =~ "member-(unhealthy|lagging)"']
    equal: [job, name]
  - source_matchers: ['alertname = TenureHighNumberOfLeaderChanges']
    target_matchers: ['alertname = TenureProblem', 'code = member-unstable']
    equal: [job]
  # Without names, the two might be about different elections.
  - source_matchers: ['alertname = TenureProblem', 'code = election-unstable', 'name != ""']
    target_matchers: ['alertname = TenureElectionsWithoutLeader']
    equal: [job, name]
  - source_matchers: ['alertname = TenureConnectionsRefused']
    target_matchers: ['alertname = TenureFileDescriptorsRunOut']
    equal: [job, instance]
  - source_matchers: ['alertname =~ "TenureHigh.*"', 'severity = critical']
    target_matchers: ['alertname =~ "TenureHigh.*"', 'severity = warning']
    equal: [job, alertname, instance, grpc_service, grpc_method]
