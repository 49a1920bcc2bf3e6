package org.example.tenure.spring;

import java.util.ArrayList;
import java.util.List;
import java.util.function.Predicate;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.core.env.Environment;
import org.springframework.util.ClassUtils;

/** Warns at the start of an unsupported Boot, and of properties whose framework is missing. */
final class ClassPathReport
    implements ApplicationContextInitializer<ConfigurableApplicationContext> {
  private static final String CLOUD = "org.springframework.cloud.client.discovery.DiscoveryClient";
  private static final Log LOG = LogFactory.getLog(ClassPathReport.class);

  @Override
  public void initialize(ConfigurableApplicationContext context) {
    if (Switches.isOn(context.getEnvironment(), "tenure.enabled", true)) {
      Predicate<String> hasClass = name -> ClassUtils.isPresent(name, context.getClassLoader());
      problems(context.getEnvironment(), String.valueOf(SpringBootVersion.getVersion()), hasClass)
          .forEach(problem -> LOG.warn(problem));
    }
  }

  static List<String> problems(Environment environment, String boot, Predicate<String> hasClass) {
    List<String> problems = new ArrayList<>();
    if (!boot.startsWith("3.5.") && !boot.startsWith("4.")) {
      problems.add("tenure-spring does not support Spring Boot " + boot + "; use 3.5 or 4");
    }
    if (Switches.hasDiscovery(environment) && !hasClass.test(CLOUD)) {
      problems.add(
          "tenure.discovery.enabled provides no DiscoveryClient without Spring Cloud; add spring-cloud-starter-loadbalancer");
    }

    if (!hasClass.test("net.javacrumbs.shedlock.core.LockProvider")) {
      for (String option : List.of("prefix", "quick-takeover", "enforce-at-most-for")) {
        if (environment.containsProperty("tenure.shedlock-" + option)) {
          problems.add("tenure.shedlock-" + option + " has no effect; add shedlock-spring");
        }
      }
    }
    if (environment.containsProperty("tenure.lock-registry-prefix")
        && !hasClass.test("org.springframework.integration.support.locks.LockRegistry")) {
      problems.add("tenure.lock-registry-prefix has no effect; add spring-integration-core");
    }
    return problems;
  }
}
