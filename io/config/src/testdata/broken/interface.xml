<hazelcast>
  <network>
    <interfaces enabled="true">
      <interface>10.3.16.*</interface>
      <interface>10.3.*.300</interface>
    </interfaces>
  </network>
</hazelcast>
