<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>kvraft</groupId>
  <artifactId>mistakes</artifactId>
  <version>1</version>

  <dependencies>
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>jetcd-core</artifactId>
      <!-- Set on the command line. -->
      <version>${jetcd.version}</version>
    </dependency>
  </dependencies>
</project>
