package org.example.tenure.spring;

import java.net.URI;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.stream.Stream;
import org.springframework.core.env.Environment;
import org.springframework.util.Assert;

/**
 * This application as an instance of a service. It has the methods of Spring Cloud's {@code
 * Registration}, but loads without that interface.
 */
class LocalInstance {
  private static final Set<String> WILDCARDS = Set.of("", "0.0.0.0", "::", "[::]");

  private final TenureProperties.Discovery properties;
  private final Environment environment;
  private final String service;
  private final String host;
  private final Map<String, String> metadata;

  LocalInstance(TenureProperties.Discovery properties, Environment environment) {
    this.properties = properties;
    this.environment = environment;
    metadata = new HashMap<>(properties.metadata());

    service =
        properties.service().isEmpty()
            ? environment.getProperty("spring.application.name", "")
            : properties.service();
    Assert.hasText(service, "the service has no name; set spring.application.name");

    host =
        Stream.of(
                properties.host(),
                environment.getProperty("server.address", ""),
                environment.getProperty("spring.cloud.client.ip-address", ""))
            .filter(address -> !WILDCARDS.contains(address))
            .findFirst()
            .orElse("");
  }

  public String getServiceId() {
    return service;
  }

  public String getInstanceId() {
    return properties.id().isEmpty() && !host.isEmpty() ? address() : properties.id();
  }

  public String getHost() {
    return host;
  }

  /** Returns the configured port, or else that of the running web server, or else 0. */
  public int getPort() {
    return Objects.requireNonNullElse(
        properties.port(), environment.getProperty("local.server.port", Integer.class, 0));
  }

  public boolean isSecure() {
    boolean hasCertificate =
        Stream.of("server.ssl.bundle", "server.ssl.certificate", "server.ssl.key-store")
            .anyMatch(environment::containsProperty);
    return Objects.requireNonNullElse(
        properties.secure(),
        environment.getProperty("server.ssl.enabled", Boolean.class, hasCertificate));
  }

  public URI getUri() {
    return URI.create((isSecure() ? "https://" : "http://") + address());
  }

  public Map<String, String> getMetadata() {
    return metadata;
  }

  Registrar.Description describe() {
    return new Registrar.Description(
        service, getInstanceId(), host, getPort(), isSecure(), metadata);
  }

  /** Puts an IPv6 address in brackets, because Spring copies a host into URIs unchanged. */
  static String uriHost(String host) {
    return host.contains(":") && !host.startsWith("[") ? "[" + host + "]" : host;
  }

  private String address() {
    return uriHost(host) + ":" + getPort();
  }
}
