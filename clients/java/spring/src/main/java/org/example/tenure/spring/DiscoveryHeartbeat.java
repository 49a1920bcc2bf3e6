package org.example.tenure.spring;

import java.time.Duration;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.cloud.client.discovery.event.HeartbeatEvent;
import org.springframework.context.ApplicationEventPublisher;

/**
 * Makes Spring Cloud Gateway read the services again. Watching their names would not suffice,
 * because a route also needs an instance that is ready.
 */
final class DiscoveryHeartbeat extends Periodic {
  private static final Log LOG = LogFactory.getLog(DiscoveryHeartbeat.class);

  private final ClusterMonitor monitor;
  private final ApplicationEventPublisher events;
  private final Duration interval;
  private long count;

  DiscoveryHeartbeat(ClusterMonitor monitor, ApplicationEventPublisher events, Duration interval) {
    this.monitor = monitor;
    this.events = events;
    this.interval = interval;
  }

  @Override
  Duration step() {
    try {
      if (monitor.state().isUp()) {
        events.publishEvent(new HeartbeatEvent(this, ++count));
      }
    } catch (RuntimeException e) {
      LOG.warn("a listener of HeartbeatEvent has failed", e);
    }
    return interval;
  }
}
