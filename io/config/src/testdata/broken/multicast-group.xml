<hazelcast>
  <network><join>
    <multicast enabled="true">
      <multicast-group>192.168.1.1</multicast-group>
    </multicast>
  </join></network>
</hazelcast>
