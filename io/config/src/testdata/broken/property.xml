<hazelcast>
  <properties>
    <property name="hazelcast.wait.seconds.before.join">5s</property>
  </properties>
</hazelcast>
