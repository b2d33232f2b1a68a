<hazelcast>
  <network>
    <port
       port-count="0">2434</port>
  </network>
</hazelcast>
