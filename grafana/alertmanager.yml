# Alertmanager for the alerts of rules.yml. Complete the receiver, or add the inner route and the
# inhibitions to your own configuration.
receivers:
  # Nothing is sent until this has an integration, such as email_configs or pagerduty_configs.
  - name: tenure

route:
  receiver: tenure
  routes:
    # PagerDuty and Opsgenie notify once for each group, and only append its later alerts. So every
    # problem has its own group, although one cause may then page several times.
    - matchers: ['alertname =~ "Tenure.*"']
      group_by: [job, alertname, code, name, severity]
      # Long enough for all members to be scraped, and for the causes below to arrive.
      group_wait: 45s
      group_interval: 1m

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
    target_matchers: ['alertname =~ "Tenure.*"', 'code =~ "member-(unhealthy|lagging)|slow-disk"']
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
