<hazelcast>
  <network><join>
    <multicast enabled="true">
      <multicast-time-to-live>256</multicast-time-to-live>
    </multicast>
  </join></network>
</hazelcast>
