<hazelcast>
  <network>
    <outbound-ports>
      <ports>35000-33000</ports>
    </outbound-ports>
  </network>
</hazelcast>
