package org.example.tenure.spring;

import java.util.List;
import java.util.stream.Stream;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;

/** An application with nothing but auto-configuration. */
@EnableAutoConfiguration
public class Application {
  static ConfigurableApplicationContext start(String... properties) {
    return start(Application.class, properties);
  }

  static ConfigurableApplicationContext start(Class<?> beans, String... properties) {
    return SpringApplication.run(
        new Class<?>[] {Application.class, beans}, SecuredServer.SHARED.arguments(properties));
  }

  /** Starts and stops an application, and returns the names of Tenure's beans in it. */
  public static List<String> beans(String[] arguments) {
    try (var context = SpringApplication.run(Application.class, arguments)) {
      return Stream.of(context.getBeanDefinitionNames())
          .filter(name -> name.matches("tenure\\w*"))
          .toList();
    }
  }
}
