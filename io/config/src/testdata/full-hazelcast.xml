<?xml version="1.0" encoding="UTF-8"?>
<hz:hazelcast xmlns:hz="http://www.hazelcast.com/schema/config">
  <!-- Every row of the documentation, none at its default. -->
  <hz:group><hz:name>shop</hz:name><hz:password><![CDATA[<p&w>]]></hz:password></hz:group>
  <hz:network>
    <hz:port auto-increment="no" port-count="20">7000</hz:port>
    <hz:outbound-ports>
      <hz:ports>33000-35000</hz:ports>
      <hz:ports>37000,37001; 38000-38002 37002</hz:ports>
    </hz:outbound-ports>
    <hz:reuse-address>off</hz:reuse-address>
    <hz:public-address>db.example.org:7777</hz:public-address>
    <hz:interfaces enabled="TRUE">
      <hz:interface>10.3.16.*</hz:interface>
      <hz:interface>10.3.10.4-18</hz:interface>
      <hz:interface>fe80:0:0:0:45c5:47ee:fe15:493a-5555</hz:interface>
    </hz:interfaces>
    <hz:join>
      <hz:multicast enabled="off" loopbackModeEnabled="yes">
        <hz:multicast-group>224.5.6.7</hz:multicast-group>
        <hz:multicast-port>5555</hz:multicast-port>
        <hz:multicast-time-to-live-seconds>7</hz:multicast-time-to-live-seconds>
        <hz:multicast-timeout-seconds>9</hz:multicast-timeout-seconds>
        <hz:trusted-interfaces>
          <hz:interface>192.168.1.*</hz:interface>
          <hz:interface>10.0.0.1-9</hz:interface>
        </hz:trusted-interfaces>
      </hz:multicast>
      <hz:tcp-ip enabled="on" connection-timeout-seconds="11">
        <hz:member>seed.example.org:7001</hz:member>
        <hz:member>node-a</hz:member>
        <hz:member>node_b:7002</hz:member>
        <hz:members>10.3.16.8, 192.168.1.0-7:2434
          ,node-a</hz:members>
        <hz:interface>192.168.2.*</hz:interface>
        <hz:member>[fe80::1]:7003</hz:member>
      </hz:tcp-ip>
      <hz:aws enabled="false" connection-timeout-seconds="13">
        <hz:access-key>AKIA</hz:access-key>
        <hz:secret-key>hush</hz:secret-key>
        <hz:iam-role>role</hz:iam-role>
        <hz:region>eu-central-1</hz:region>
        <hz:host-header>ec2.example.org</hz:host-header>
        <hz:security-group-name>sg</hz:security-group-name>
        <hz:tag-key>k</hz:tag-key>
        <hz:tag-value>v</hz:tag-value>
        <hz:hz-port>7000-7005</hz:hz-port>
      </hz:aws>
      <hz:kubernetes enabled="false"><hz:service-dns>pods.example.org</hz:service-dns></hz:kubernetes>
    </hz:join>
    <hz:symmetric-encryption enabled="true">
      <hz:algorithm>Blowfish</hz:algorithm>
      <hz:salt>sea</hz:salt>
      <hz:password>passphrase</hz:password>
      <hz:iteration-count>4096</hz:iteration-count>
    </hz:symmetric-encryption>
  </hz:network>
  <hz:properties>
    <hz:property name="hazelcast.wait.seconds.before.join">3</hz:property>
    <hz:property name="hazelcast.max.wait.seconds.before.join">21</hz:property>
    <hz:property name="hazelcast.max.join.seconds">301</hz:property>
    <hz:property name="hazelcast.heartbeat.interval.seconds">10</hz:property>
    <hz:property name="hazelcast.max.no.heartbeat.seconds">60</hz:property>
    <hz:property name="hazelcast.merge.first.run.delay.seconds">31</hz:property>
    <hz:property name="hazelcast.merge.next.run.delay.seconds">32</hz:property>
    <hz:property name="hazelcast.initial.min.cluster.size">3</hz:property>
    <hz:property name="hazelcast.tcp.join.port.try.count">2</hz:property>
    <hz:property name="distributed.autoRemoveOfflineServers">-1</hz:property>
  </hz:properties>
</hz:hazelcast>
