<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>org.example.tenure</groupId>
    <artifactId>tenure-parent</artifactId>
    <version>0.9.0</version>
  </parent>

  <artifactId>tenure-server</artifactId>
  <packaging>pom</packaging>
  <name>Tenure server for tests</name>
  <description>The server's binary for TestingServer, in one jar for each platform</description>

  <!-- The folder ${binaries} has the contents of each jar in a subfolder that is named after its classifier. -->
  <build>
    <plugins>
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <configuration>
          <skipIfEmpty>true</skipIfEmpty>
        </configuration>
        <executions>
          <execution>
            <id>amd64</id>
            <goals>
              <goal>jar</goal>
            </goals>
            <configuration>
              <classifier>linux-x86_64</classifier>
              <classesDirectory>${binaries}/linux-x86_64</classesDirectory>
            </configuration>
          </execution>
          <execution>
            <id>arm64</id>
            <goals>
              <goal>jar</goal>
            </goals>
            <configuration>
              <classifier>linux-aarch_64</classifier>
              <classesDirectory>${binaries}/linux-aarch_64</classesDirectory>
            </configuration>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>
</project>
