<hazelcast>
  <network><join>
    <tcp-ip enabled="true">
      <member>node-a</member>
      <members>node-b:2434, 192.168.1.9-2:2434</members>
    </tcp-ip>
  </join></network>
</hazelcast>
