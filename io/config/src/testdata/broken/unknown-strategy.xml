<hazelcast><network><join>
  <discovery-strategies>
    <discovery-strategy enabled="true" class="com.hazelcast.zookeeper.ZookeeperDiscoveryStrategy">
    </discovery-strategy>
  </discovery-strategies>
</join></network></hazelcast>
