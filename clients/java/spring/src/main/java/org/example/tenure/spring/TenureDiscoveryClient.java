package org.example.tenure.spring;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import org.example.tenure.Instance;
import org.example.tenure.Tenure;
import org.springframework.cloud.client.DefaultServiceInstance;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;

/** Spring Cloud's view of the registry. */
public final class TenureDiscoveryClient implements DiscoveryClient {
  private final Tenure tenure;

  public TenureDiscoveryClient(Tenure tenure) {
    this.tenure = Objects.requireNonNull(tenure, "tenure");
  }

  @Override
  public String description() {
    return "Tenure";
  }

  /**
   * Returns the instances that have a port and receive traffic. Only the first call for a service
   * waits for the cluster; during an outage, later ones return the last known state.
   */
  @Override
  public List<ServiceInstance> getInstances(String service) {
    return tenure.resolve(service).all().stream()
        .filter(instance -> instance.port() > 0)
        .map(TenureDiscoveryClient::convert)
        .toList();
  }

  @Override
  public List<String> getServices() {
    return tenure.services();
  }

  private static ServiceInstance convert(Instance instance) {
    Map<String, String> metadata = new HashMap<>(instance.labels());
    metadata.put("weight", Integer.toString(instance.weight()));
    if (!instance.zone().isEmpty()) {
      metadata.put("zone", instance.zone());
    }
    if (!instance.version().isEmpty()) {
      metadata.put("version", instance.version());
    }

    return new DefaultServiceInstance(
        instance.id(),
        instance.service(),
        uriHost(instance.host()),
        instance.port(),
        instance.protocol().equals("https"),
        metadata);
  }

  /** Puts an IPv6 address in brackets, because Spring copies a host into URIs unchanged. */
  static String uriHost(String host) {
    return host.contains(":") && !host.startsWith("[") ? "[" + host + "]" : host;
  }
}
