<hazelcast>
  <network>
    <join>
      <multicast enabled="true"/>
      <tcp-ip enabled="true">
        <member>192.168.1.7</member>
      </tcp-ip>
    </join>
  </network>
</hazelcast>
