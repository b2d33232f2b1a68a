<hazelcast>
  <properties>
    <property name="hazelcast.heartbeat.interval.seconds">5</property>
    <property name="hazelcast.max.no.heartbeat.seconds">5</property>
  </properties>
  <network><join><multicast enabled="true"/></join></network>
</hazelcast>
