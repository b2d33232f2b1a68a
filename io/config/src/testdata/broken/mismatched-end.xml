<hazelcast>
  <network>
    <port>2434</prot>
  </network>
</hazelcast>
