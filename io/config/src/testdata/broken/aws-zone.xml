<hazelcast>
  <network>
    <join>
      <multicast enabled="false"/>
      <aws enabled="true">
        <access-key>AKIA</access-key>
        <secret-key>hush</secret-key>
        <region>eu-west-1a</region>
      </aws>
    </join>
  </network>
</hazelcast>
