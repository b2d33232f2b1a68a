<hazelcast>
  <network>
    <join>
      <multicast enabled="ture"/>
    </join>
  </network>
</hazelcast>
